//! Tests of the stub resolver for external backends.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dns::Upstreams;
use dns::server::{StubResolver, Timers};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{A, NS};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::time::timeout;

use crate::mock_upstream::{NEVER, Script, address, missing, refuses, upstream};
use crate::test_server::TIMEOUT;

/// The addresses of a name, and whether the second server was asked. That server has one address.
async fn lookup(first: Script, timers: Timers) -> ([Option<Vec<IpAddr>>; 2], bool) {
    let (first, second) = (upstream(first).await, upstream(address).await);
    let resolver = StubResolver::new(Upstreams { servers: vec![first.at, second.at] }, timers);
    let found = timeout(TIMEOUT, resolver.addresses("db.example")).await.unwrap();
    (found, second.asked.load(Ordering::SeqCst) > 0)
}

#[tokio::test]
async fn failed_lookup_differs_from_an_empty_answer() {
    let upstream = upstream(|question, reply| {
        if question.query_type() == RecordType::AAAA {
            reply.metadata.response_code = ResponseCode::ServFail;
        }
        Some(())
    })
    .await;
    let resolver = StubResolver::new(Upstreams { servers: vec![upstream.at] }, NEVER);
    assert_eq!(resolver.addresses("db.example").await, [Some(Vec::new()), None]);
}

#[tokio::test]
async fn nxdomain_of_the_first_server_is_final() {
    assert_eq!(lookup(missing, NEVER).await, ([None, None], false));
}

#[tokio::test]
async fn the_next_server_is_asked_when_the_first_refuses_refers_or_is_silent() {
    let refers: Script = |_, reply| {
        let server = RData::NS(NS(Name::from_ascii("ns.example.").unwrap()));
        reply.add_authority(Record::from_rdata(Name::root(), 60, server));
        Some(())
    };
    let impatient = Timers { head_start: Duration::from_millis(10), ..NEVER };
    for (first, timers) in [(refuses as Script, NEVER), (refers, NEVER), (|_, _| None, impatient)] {
        assert_eq!(lookup(first, timers).await.0[0], Some(vec![IpAddr::from([192, 0, 2, 7])]));
    }
}

#[tokio::test]
async fn a_truncated_answer_is_fetched_over_tcp() {
    let many: Script = |question, reply| {
        for number in (0..30).filter(|_| question.query_type() == RecordType::A) {
            let data = RData::A(A::new(192, 0, 2, number));
            reply.add_answer(Record::from_rdata(question.name().clone(), 300, data));
        }
        Some(())
    };
    assert_eq!(lookup(many, NEVER).await.0.map(|found| found.unwrap().len()), [30, 0]);
}
