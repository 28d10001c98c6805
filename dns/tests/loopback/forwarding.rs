//! Tests of the queries that the sandbox DNS server forwards.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dns::Zones;
use dns::server::{Forwarder, Timers};
use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::rdata::{A, CNAME, NULL, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::mock_upstream::{
    HOUR, NEVER, Script, Upstream, address, answer_to, missing, next_message, refuses, send,
    serve_with_manual_upstream, upstream,
};
use crate::test_server::{
    TIMEOUT, TestServer, addresses, ask_on, ask_udp, query, serve, serve_before,
    within_timer_budget, zones,
};

#[tokio::test]
async fn foreign_name_goes_upstream_once_and_keeps_its_lifetime_and_case() {
    let upstream = upstream(address).await;
    let served = serve(&zones(Some(upstream.at)), Forwarder::with_timers(NEVER));
    for name in ["example.com.", "Example.COM."] {
        let reply = ask_udp(served.at, &query(name, RecordType::A)).await;
        assert_eq!(addresses(&reply), [IpAddr::from([192, 0, 2, 7])]);
        assert!((290..=300).contains(&reply.answers[0].ttl), "{}", reply.answers[0].ttl);
        assert_eq!(reply.answers[0].name.to_ascii(), name);
        assert!(!reply.metadata.authoritative);
    }
    assert_eq!(upstream.asked.load(Ordering::SeqCst), 1, "the second comes from the cache");
}

#[tokio::test]
async fn a_burst_above_the_limit_is_queued_and_equal_queries_are_sent_once() {
    const NAMES: usize = 140;
    const COPIES: usize = 8;
    let (served, upstream) = serve_with_manual_upstream().await;
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut in_flight = std::collections::VecDeque::new();
    for n in 0..NAMES {
        for _ in 0..COPIES {
            send(&client, &query(&format!("n{n}.example."), RecordType::A), served.at).await;
        }
        // A server reads datagrams in order, so this reply shows that it has read the others.
        ask_udp(served.at, &query("web.", RecordType::A)).await;
        if n < 1024 / COPIES {
            in_flight.push_back(next_message(&upstream).await);
        }
    }
    for _ in 0..NAMES {
        let (asked, from) = match in_flight.pop_front() {
            Some(received) => received,
            None => next_message(&upstream).await,
        };
        send(&upstream, &answer_to(&asked), from).await;
        for _ in 0..COPIES {
            assert_eq!(next_message(&client).await.0.answers.len(), 1);
        }
    }
}

#[tokio::test]
async fn flags_options_and_all_sections_are_passed_on_and_cached_by_flags() {
    let (served, upstream) = serve_with_manual_upstream().await;
    let signature = [&[0, 1, 13, 2][..], &[1; 14], b"\x07example\0", &[7; 64]].concat();
    let signature = RData::Unknown { code: RecordType::RRSIG, rdata: NULL::with(signature) };
    let signature = Record::from_rdata(Name::root(), 3600, signature);
    for flag in ["none", "DO", "AD", "CD", "no RD"] {
        let (mut question, mut edns) = (query("signed.example.", RecordType::A), Edns::new());
        question.metadata.authentic_data = flag == "AD";
        question.metadata.checking_disabled = flag == "CD";
        question.metadata.recursion_desired = flag != "no RD";
        edns.set_max_payload(1232).set_dnssec_ok(flag == "DO");
        edns.options_mut().insert(EdnsOption::Unknown(65001, vec![1, 2]));
        question.set_edns(edns);
        let is_validated = ["DO", "AD"].contains(&flag);
        let respond = async {
            let (asked, from) = next_message(&upstream).await;
            assert_eq!(asked.to_vec().unwrap()[2..], question.to_vec().unwrap()[2..], "{flag}");
            let mut reply = answer_to(&asked);
            reply.metadata.authentic_data = is_validated;
            reply.edns = asked.edns;
            for section in [&mut reply.answers, &mut reply.authorities, &mut reply.additionals] {
                section.push(signature.clone());
            }
            send(&upstream, &reply, from).await;
            Message::from_vec(&reply.to_vec().unwrap()).unwrap()
        };
        let (fresh, sent) = tokio::join!(ask_udp(served.at, &question), respond);
        for reply in [fresh, ask_udp(served.at, &question).await] {
            assert_eq!(reply.metadata.authentic_data, is_validated, "{flag}");
            assert_eq!((&reply.edns, &reply.answers), (&sent.edns, &sent.answers));
            assert_eq!(reply.authorities, sent.authorities);
            assert_eq!(reply.additionals, sent.additionals);
        }
    }
}

#[tokio::test]
async fn options_of_one_hop_and_those_above_512_bytes_are_omitted_in_both_directions() {
    let (served, upstream) = serve_with_manual_upstream().await;
    // With its code and length, this option takes exactly 512 bytes.
    let kept = EdnsOption::Unknown(65001, vec![1; 508]);
    let mut edns = Edns::new();
    edns.set_max_payload(1232);
    for (code, len) in [(EdnsCode::Cookie, 8), (EdnsCode::Keepalive, 2), (EdnsCode::Padding, 8)] {
        edns.options_mut().insert(EdnsOption::Unknown(code.into(), vec![0; len]));
    }
    edns.options_mut().insert(kept.clone());
    edns.options_mut().insert(EdnsOption::Unknown(65002, vec![2]));
    let mut question = query("example.com.", RecordType::A);
    question.set_edns(edns.clone());
    let respond = async {
        let (asked, from) = next_message(&upstream).await;
        let mut reply = answer_to(&asked);
        reply.set_edns(edns);
        send(&upstream, &reply, from).await;
        asked
    };
    let (reply, asked) = tokio::join!(ask_udp(served.at, &question), respond);
    for message in [asked, reply] {
        assert_eq!(message.edns.unwrap().options().options, [(65001.into(), kept.clone())]);
    }
}

#[tokio::test]
async fn a_server_that_rejects_edns_is_asked_without_it() {
    let (served, upstream) = serve_with_manual_upstream().await;
    let respond = async {
        let (asked, from) = next_message(&upstream).await;
        let mut error = Message::response(asked.metadata.id, OpCode::Query);
        error.metadata.response_code = ResponseCode::FormErr;
        send(&upstream, &error, from).await;
        let (asked, from) = next_message(&upstream).await;
        assert!(asked.edns.is_none());
        send(&upstream, &answer_to(&asked), from).await;
    };
    let question = query("example.com.", RecordType::A);
    let (reply, ()) = tokio::join!(ask_udp(served.at, &question), respond);
    assert_eq!(reply.answers.len(), 1);
}

#[tokio::test]
async fn special_use_names_are_not_forwarded() {
    let (served, _upstream) = serve_with_manual_upstream().await;
    let local = ask_udp(served.at, &query("site.localhost.", RecordType::A)).await;
    assert_eq!(addresses(&local), [IpAddr::from([127, 0, 0, 1])]);
    for name in ["site.onion.", "site.invalid."] {
        let hidden = ask_udp(served.at, &query(name, RecordType::A)).await;
        assert_eq!(hidden.metadata.response_code, ResponseCode::NXDomain, "{name}");
    }
}

#[tokio::test]
async fn zone_transfers_and_other_classes_are_refused() {
    let upstream = upstream(address).await;
    let served = serve(&zones(Some(upstream.at)), Forwarder::with_timers(NEVER));
    let mut stream = TcpStream::connect(served.at).await.unwrap();
    for name in ["web.", "example.com."] {
        for (kind, class, expected) in [
            (RecordType::A, DNSClass::IN, ResponseCode::NoError),
            (RecordType::A, DNSClass::CH, ResponseCode::Refused),
            (RecordType::AXFR, DNSClass::IN, ResponseCode::Refused),
            (RecordType::IXFR, DNSClass::IN, ResponseCode::Refused),
        ] {
            let mut question = query(name, kind);
            question.queries[0].set_query_class(class);
            for reply in [ask_udp(served.at, &question).await, ask_on(&mut stream, &question).await]
            {
                assert_eq!(reply.metadata.response_code, expected, "{name} {class} {kind}");
            }
        }
    }
    assert_eq!(upstream.asked.load(Ordering::SeqCst), 1, "only the A query of class IN");
}

#[tokio::test]
async fn truncated_upstream_reply_is_retried_over_tcp() {
    let upstream = upstream(|question, reply| {
        for n in 0..40 {
            let data = RData::A(A::new(192, 0, 2, n));
            reply.add_answer(Record::from_rdata(question.name().clone(), 60, data));
        }
        Some(())
    })
    .await;
    let served = serve(&zones(Some(upstream.at)), Forwarder::new());
    let mut stream = TcpStream::connect(served.at).await.unwrap();
    let reply = ask_on(&mut stream, &query("big.example.", RecordType::A)).await;
    assert_eq!(reply.answers.len(), 40);
}

/// Zones for a sandbox with a container engine's DNS server. `forward` allows queries to the host's
/// upstreams.
fn with_engine(upstream: SocketAddr, forward: bool) -> Zones {
    let mut zones = zones(Some(upstream));
    let view = Arc::make_mut(zones.sandboxes.get_mut("s").unwrap());
    (view.engine, view.forward) = (true, forward);
    zones
}

#[tokio::test]
async fn external_name_goes_to_the_engine_over_the_same_transport() {
    let (engine, host) = (upstream(address).await, upstream(|_, _| None).await);
    for forward in [true, false] {
        let served = serve_before(&with_engine(host.at, forward), Forwarder::new(), |_| engine.at);
        let known = query("docker-only.", RecordType::A);
        assert_eq!(addresses(&ask_udp(served.at, &known).await), [IpAddr::from([192, 0, 2, 7])]);
        let mut stream = TcpStream::connect(served.at).await.unwrap();
        assert_eq!(addresses(&ask_on(&mut stream, &known).await), [IpAddr::from([192, 0, 2, 7])]);
        let web = ask_udp(served.at, &query("web.", RecordType::A)).await;
        assert_eq!(addresses(&web), [IpAddr::from([10, 128, 0, 2])]);
    }
    assert_eq!(engine.asked.load(Ordering::SeqCst), 2, "each datagram: nothing is kept");
    assert_eq!(host.asked.load(Ordering::SeqCst), 0);
}

/// Answers with a CNAME record and its target's address.
fn alias(question: &Query, reply: &mut Message) -> Option<()> {
    let target = Name::from_ascii("edge.cdn.example.").unwrap();
    let data = RData::CNAME(CNAME(target.clone()));
    reply.add_answer(Record::from_rdata(question.name().clone(), 300, data));
    let address = match question.query_type() {
        RecordType::AAAA => EXTERNAL[1],
        _ => EXTERNAL[0],
    };
    reply.add_answer(Record::from_rdata(target, 300, RData::from(address)));
    Some(())
}

const EXTERNAL: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 7)),
];

#[tokio::test]
async fn each_sandbox_remembers_the_names_that_it_queried() {
    let check = async |served: TestServer| {
        assert!(served.resolved.lookup(&EXTERNAL).is_empty());
        for kind in [RecordType::A, RecordType::AAAA] {
            ask_udp(served.at, &query("API.example.com.", kind)).await;
        }
        let expected = EXTERNAL.map(|address| (address, "api.example.com".to_owned()));
        assert_eq!(served.resolved.lookup(&EXTERNAL), expected.into());
    };
    let (upstream, forwarder) = (upstream(alias).await, Arc::new(Forwarder::new()));
    check(serve_before(&with_engine(upstream.at, false), Forwarder::new(), |_| upstream.at)).await;
    let direct = zones(Some(upstream.at));
    check(serve_before(&direct, forwarder.clone(), |ours| ours)).await;
    // The next sandbox is answered from the cache.
    drop(upstream);
    check(serve_before(&direct, forwarder, |ours| ours)).await;
}

#[tokio::test]
async fn question_that_points_at_its_id_is_not_forwarded_under_another_id() {
    let (engine, host) = (upstream(address).await, upstream(address).await);
    let served = serve_before(&with_engine(host.at, true), Forwarder::new(), |_| engine.at);
    // The name points at the ID, whose bytes encode the label `x`. The name is therefore `www.x.`
    // only with this ID.
    let packet = b"\x01x\0\0\0\x01\0\0\0\0\0\0\x03www\xc0\0\0\x01\0\x01";
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(packet, served.at).await.unwrap();
    let mut buffer = [0; 512];
    let len = timeout(TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    let reply = Message::from_vec(&buffer[..len]).unwrap();
    assert_eq!(reply.metadata.response_code, ResponseCode::FormErr);
    assert_eq!(engine.asked.load(Ordering::SeqCst) + host.asked.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn query_goes_upstream_if_the_engine_loops_or_is_absent() {
    let host = upstream(address).await;
    let nobody = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    for (forward, expected) in [(true, 1), (false, 0)] {
        let zones = with_engine(host.at, forward);
        let circle = serve_before(&zones, Forwarder::new(), |ours| ours);
        let alone = serve_before(&zones, Forwarder::new(), |_| nobody);
        for served in [circle, alone] {
            let question = query("example.com.", RecordType::A);
            assert_eq!(ask_udp(served.at, &question).await.answers.len(), expected);
            let mut stream = TcpStream::connect(served.at).await.unwrap();
            assert_eq!(ask_on(&mut stream, &question).await.answers.len(), expected);
        }
    }
}

#[tokio::test]
async fn upstream_nxdomain_and_nodata_are_preserved() {
    let upstream = upstream(|question, reply| {
        let zone = Name::from_ascii("example.").unwrap();
        let soa = SOA::new(zone.clone(), zone.clone(), 1, 2, 3, 4, 60);
        reply.add_authority(Record::from_rdata(zone, 60, RData::SOA(soa)));
        if question.name().to_ascii().starts_with("no") {
            reply.metadata.response_code = ResponseCode::NXDomain;
        }
        Some(())
    })
    .await;
    let served = serve(&zones(Some(upstream.at)), Forwarder::new());
    let missing = ask_udp(served.at, &query("no.example.", RecordType::A)).await;
    assert_eq!(missing.metadata.response_code, ResponseCode::NXDomain);
    assert_eq!(missing.authorities.len(), 1);
    let empty = ask_udp(served.at, &query("some.example.", RecordType::AAAA)).await;
    assert_eq!(empty.metadata.response_code, ResponseCode::NoError);
    assert!(empty.answers.is_empty());
}

/// Starts a server with two upstreams. The second resolves every name that does not start with
/// `first`.
async fn split_horizon(first: Script, timers: Timers) -> (TestServer, [Upstream; 2]) {
    let second = |question: &Query, reply: &mut Message| match question.name().to_ascii() {
        name if name.starts_with("first") => missing(question, reply),
        _ => address(question, reply),
    };
    let upstreams = [upstream(first).await, upstream(second).await];
    let mut zones = zones(None);
    zones.upstreams.servers = upstreams.iter().map(|upstream| upstream.at).collect();
    (serve(&zones, Forwarder::with_timers(timers)), upstreams)
}

#[tokio::test]
async fn an_upstream_is_reported_only_while_the_probe_fails_too() {
    static IS_BROKEN: AtomicBool = AtomicBool::new(false);
    let host = upstream(|question, reply| {
        reply.metadata.response_code = ResponseCode::ServFail;
        if question.name().is_root() && !IS_BROKEN.load(Ordering::SeqCst) {
            missing(question, reply)
        } else {
            Some(())
        }
    })
    .await;
    for zones in [zones(Some(host.at)), with_engine(host.at, true)] {
        let forwarder = Arc::new(Forwarder::new());
        let served = serve_before(&zones, forwarder.clone(), |_| host.at);
        let reports = async |expected: Vec<IpAddr>| {
            let refusing = async || {
                let failures = forwarder.failures(&served.zones).await;
                failures.into_iter().flat_map(|failure| failure.refusing).collect::<Vec<_>>()
            };
            let settled = async {
                while refusing().await != expected {
                    tokio::task::yield_now().await
                }
            };
            timeout(TIMEOUT, settled).await.is_ok()
        };
        ask_udp(served.at, &query("broken.example.", RecordType::A)).await;
        assert!(reports(vec![]).await, "one broken domain");
        IS_BROKEN.store(true, Ordering::SeqCst);
        ask_udp(served.at, &query("db.", RecordType::A)).await;
        assert_eq!(forwarder.failures(&served.zones).await, [], "not an external name");
        ask_udp(served.at, &query("any.example.", RecordType::A)).await;
        assert!(reports(vec![host.at.ip()]).await);
        IS_BROKEN.store(false, Ordering::SeqCst);
        assert!(reports(vec![]).await, "it recovers without a client's query");
    }
}

#[tokio::test]
async fn first_upstream_always_takes_precedence() {
    let first = |question: &Query, reply: &mut Message| match question.name().to_ascii() {
        name if name.starts_with("second") => missing(question, reply),
        _ => address(question, reply),
    };
    let (served, upstreams) = split_horizon(first, NEVER).await;
    for n in 0..30 {
        let known = ask_udp(served.at, &query(&format!("first{n}.example."), RecordType::A)).await;
        assert_eq!(known.answers.len(), 1, "{n}");
        let other = ask_udp(served.at, &query(&format!("second{n}.example."), RecordType::A)).await;
        assert_eq!(other.metadata.response_code, ResponseCode::NXDomain, "{n}");
    }
    assert_eq!(upstreams[1].asked.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn the_next_upstream_is_asked_when_the_first_refuses_fails_or_is_silent() {
    let fails = |_: &Query, reply: &mut Message| {
        reply.metadata.response_code = ResponseCode::ServFail;
        Some(())
    };
    for first in [refuses as Script, fails, |_, _| None] {
        let (served, _upstreams) =
            split_horizon(first, Timers { timeout: HOUR, ..Timers::default() }).await;
        for n in 0..3 {
            let question = query(&format!("second{n}.example."), RecordType::A);
            let reply = within_timer_budget(900, ask_udp(served.at, &question)).await;
            assert_eq!(reply.answers.len(), 1);
        }
        // NXDOMAIN from the second upstream is returned once the first has failed or timed out.
        let none = ask_udp(served.at, &query("first.example.", RecordType::A)).await;
        assert_eq!(none.metadata.response_code, ResponseCode::NXDomain);
        // An unresponsive upstream has now lost its head start of 400 ms.
        within_timer_budget(300, ask_udp(served.at, &query("second.example.", RecordType::A)))
            .await;
    }
}

#[tokio::test]
async fn a_slow_first_upstream_is_not_overruled_by_one_that_does_not_know_the_name() {
    let first = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let second = upstream(missing).await;
    let mut zones = zones(first.local_addr().ok());
    zones.upstreams.servers.push(second.at);
    let soon = Duration::from_millis(10);
    let timers = Timers { retransmit_after: soon, head_start: soon, ..NEVER };
    let served = serve(&zones, Forwarder::with_timers(timers));
    // The first server answers only a retransmission, after the second one has replied.
    let respond = async {
        while second.asked.load(Ordering::SeqCst) == 0 {
            next_message(&first).await;
        }
        let (asked, from) = next_message(&first).await;
        send(&first, &answer_to(&asked), from).await;
    };
    let question = query("first.example.", RecordType::A);
    let (found, ()) = tokio::join!(ask_udp(served.at, &question), respond);
    assert_eq!(found.answers.len(), 1);
}

#[tokio::test]
async fn upstream_that_refuses_or_is_silent_gives_servfail_in_time() {
    let refusing = upstream(refuses).await;
    let silent = upstream(|_, _| None).await;
    for at in [refusing.at, silent.at] {
        let served = serve(&zones(Some(at)), Forwarder::new());
        let question = query("example.com.", RecordType::A);
        let reply = within_timer_budget(5_000, ask_udp(served.at, &question)).await;
        assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);
    }
}

#[tokio::test]
async fn silent_upstream_does_not_hold_up_own_names() {
    let silent = upstream(|_, _| None).await;
    let served = serve(&zones(Some(silent.at)), Forwarder::new());
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for n in 0..200 {
        let question = query(&format!("n{n}.example."), RecordType::A);
        socket.send_to(&question.to_vec().unwrap(), served.at).await.unwrap();
    }
    let question = query("web.", RecordType::A);
    let reply = within_timer_budget(1_000, ask_udp(served.at, &question)).await;
    assert_eq!(addresses(&reply), [IpAddr::from([10, 128, 0, 2])]);
}
