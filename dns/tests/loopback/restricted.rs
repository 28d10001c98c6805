//! Tests of the answers that a sandbox with `allow_to` gets.

use std::sync::Arc;

use dns::server::Forwarder;
use dns::{NameFilter, SandboxView};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, CNAME, SRV};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::mock_upstream::{NEVER, upstream};
use crate::test_server::{ask_udp, query, serve, zones};

/// `www.test` has a complete chain, `partial.test` one that the client must follow, and `loop.test`
/// an endless one. `srv.test` has a target whose address is an additional record.
fn records(question: &Query, reply: &mut Message) -> Option<()> {
    let name = |text: &str| Name::from_ascii(text).unwrap();
    let alias = |from, to| Record::from_rdata(name(from), 30, RData::CNAME(CNAME(name(to))));
    let address = |owner| Record::from_rdata(name(owner), 300, RData::A(A::new(192, 0, 2, 7)));
    reply.answers = match question.name().to_ascii().as_str() {
        "www.test." => vec![alias("www.test.", "edge.cdn."), address("edge.cdn.")],
        "partial.test." => vec![alias("partial.test.", "www.test.")],
        "loop.test." => vec![alias("loop.test.", "loop.test.")],
        _ => {
            reply.additionals = vec![address("db.test.")];
            let server = RData::SRV(SRV::new(0, 0, 80, name("db.test.")));
            vec![Record::from_rdata(question.name().clone(), 30, server)]
        }
    };
    Some(())
}

async fn ask(name: &str, kind: RecordType) -> Message {
    let upstream = upstream(records).await;
    let filter = NameFilter { entries: vec![("*.test".parse().unwrap(), 1)], ..Default::default() };
    let view = SandboxView { filter: Some(Arc::new(filter)), ..SandboxView::default() };
    let mut zones = zones(Some(upstream.at));
    zones.sandboxes.insert("s".into(), view.into());
    let served = serve(&zones, Forwarder::with_timers(NEVER));
    ask_udp(served.at, &query(name, kind)).await
}

#[tokio::test]
async fn no_answer_leads_a_client_to_an_unlisted_name() {
    for (name, kind, expected) in [
        ("www.test.", RecordType::A, "www.test. 30 IN A 192.0.2.7"),
        ("partial.test.", RecordType::A, "partial.test. 30 IN A 192.0.2.7"),
        ("loop.test.", RecordType::A, ""),
        ("partial.test.", RecordType::CNAME, "partial.test. 30 IN CNAME www.test."),
    ] {
        let reply = ask(name, kind).await;
        let answers: String = reply.answers.iter().map(ToString::to_string).collect();
        assert_eq!((reply.metadata.response_code, &*answers), (ResponseCode::NoError, expected));
    }
    let reply = ask("www.test.", RecordType::CNAME).await;
    assert!(reply.answers.iter().all(|record| record.record_type() != RecordType::CNAME));
}

#[tokio::test]
async fn a_client_must_ask_for_the_address_of_a_listed_srv_target() {
    let reply = ask("srv.test.", RecordType::SRV).await;
    assert_eq!((reply.answers.len(), reply.additionals.len()), (1, 0));
}
