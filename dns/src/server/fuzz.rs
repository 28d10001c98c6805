//! Fuzz target: DNS packets, sent over UDP and TCP to a sandbox's server and to the host's.
//! `fuzz/README.md` describes the interface.
//!
//! A message is one DNS packet.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::LazyLock;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{Name, RecordType, TSigner};
use hickory_server::net::xfer::Protocol;
use tokio::runtime::{Builder, Runtime};

use super::handler::Handler;
use super::reply;
use super::shared::{DomainSettings, SharedDomain};
use crate::change::ZonesChange;
use crate::key::{Hmac, TransferKey};
use crate::packet::{EDNS_LIMIT, LOOPBACK_LIMIT, Outcome, PLAIN_LIMIT, Reaction, Transport, react};
use crate::zone::{SandboxView, ServiceRecords, SrvPortRange, Target, Zone, Zones};

/// Queries of every kind that the servers distinguish: plain, with EDNS, and with an expired TSIG
/// signature.
pub fn seeds() -> Vec<Vec<Vec<u8>>> {
    let signer = TSigner::new(SECRET.to_vec(), TsigAlgorithm::HmacSha256, name("ns2."), 300);
    let signer = signer.expect("a supported algorithm");
    let mut messages = Vec::new();
    for (text, kind) in [
        ("web.", RecordType::A),
        ("WEB.app.", RecordType::AAAA),
        ("db.other.", RecordType::A),
        ("many.app.overlay.internal.", RecordType::A),
        ("_http._tcp.web.app.overlay.internal.", RecordType::SRV),
        ("_80._tcp.many.", RecordType::SRV),
        ("2.0.128.10.in-addr.arpa.", RecordType::PTR),
        ("host.docker.internal.", RecordType::ANY),
        ("example.com.", RecordType::TXT),
        ("overlay.internal.", RecordType::SOA),
        ("overlay.internal.", RecordType::AXFR),
    ] {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(name(text), kind));
        messages.push(message.clone());
        let mut edns = Edns::new();
        edns.set_max_payload(4_096).options_mut().insert(EdnsOption::Unknown(10, vec![1; 8]));
        message.set_edns(edns);
        messages.push(message.clone());
        let (signature, _) = signer.sign_message(&message, 1_000_000).expect("a query is signed");
        message.set_signature(signature);
        messages.push(message);
    }
    messages.iter().map(|message| vec![message.to_vec().expect("a query encodes")]).collect()
}

/// Sends the packets in order, and stops after the first that is not a well-formed query. Returns
/// whether all were well-formed.
///
/// # Panics
/// A reply is malformed or too long, does not match its query, or discloses records that the client
/// may not see.
pub fn run(packets: &[Vec<u8>]) -> bool {
    packets.iter().all(|packet| {
        relay(packet);
        let query = Message::from_vec(packet).ok();
        let edns = query.as_ref().and_then(|query| query.edns.as_ref());
        let udp_limit = edns.map_or(0, Edns::max_payload).clamp(PLAIN_LIMIT, LOOPBACK_LIMIT);
        ask_host(packet, Protocol::Udp, udp_limit.min(EDNS_LIMIT));
        ask_host(packet, Protocol::Tcp, u16::MAX);
        let udp = ask_sandbox(packet, Transport::Udp, udp_limit);
        let tcp = ask_sandbox(packet, Transport::Tcp, u16::MAX);
        assert_eq!(udp.is_some(), tcp.is_some());
        let (Some(udp), Some(tcp)) = (udp, tcp) else { return false };
        assert!(tcp.answers.starts_with(&udp.answers));
        assert_eq!(udp.metadata.truncation, udp.answers.len() < tcp.answers.len());
        let code = tcp.metadata.response_code;
        let is_valid = !matches!(code, ResponseCode::FormErr | ResponseCode::NotImp);
        if is_valid {
            assert_eq!(Some(udp.queries), query.map(|query| query.queries));
        }
        is_valid
    })
}

/// Passes the packet to a sandbox as if an upstream server had sent it.
fn relay(packet: &[u8]) {
    let query = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x07example\0\0\x01\0\x01";
    if let Reaction::Forward(request) = react(&ZONES, SANDBOX, query, Transport::Udp)
        && let Some(outcome) = reply::decode(packet, request.question())
    {
        assert!(request.reply(outcome).len() <= usize::from(PLAIN_LIMIT));
    }
}

fn ask_sandbox(packet: &[u8], transport: Transport, limit: u16) -> Option<Message> {
    let reply = match react(&ZONES, SANDBOX, packet, transport) {
        Reaction::Ignore => return None,
        Reaction::Reply(reply) => reply,
        Reaction::Forward(request) => request.reply(Outcome::code(ResponseCode::ServFail)),
    };
    // Two servers must not answer each other's replies.
    assert!(matches!(react(&ZONES, SANDBOX, &reply, transport), Reaction::Ignore));
    let reply = decode_reply(packet, &reply, limit);
    let mut records = reply.answers.iter().chain(&reply.additionals);
    assert!(records.all(|record| record.data.ip_addr() != Some(OTHER_NETWORK)));
    Some(reply)
}

fn ask_host(packet: &[u8], protocol: Protocol, limit: u16) {
    let (runtime, handler) = &*HOST;
    let from = SocketAddr::from((Ipv4Addr::LOCALHOST, 5353));
    for reply in runtime.block_on(handler.answer(packet.to_vec(), from, protocol)) {
        let reply = decode_reply(packet, &reply, limit);
        let is_transfer =
            |query: &Query| matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR);
        let is_transfer = reply.queries.iter().any(is_transfer);
        assert!(!is_transfer || reply.answers.is_empty(), "a transfer without a valid signature");
    }
}

fn decode_reply(packet: &[u8], reply: &[u8], limit: u16) -> Message {
    assert!(reply.len() <= usize::from(limit), "{} bytes, {limit} allowed", reply.len());
    let message = Message::from_vec(reply).expect("a reply decodes");
    assert_eq!(reply[..2], packet[..2], "the id");
    assert_eq!(message.metadata.message_type, MessageType::Response);
    message
}

fn name(text: &str) -> Name {
    Name::from_ascii(text).expect("a valid name")
}

/// The sandbox is on the network `app`, and not on `other`. The records of `many` do not fit in a
/// datagram.
static ZONES: LazyLock<Zones> = LazyLock::new(|| {
    let web = [IpAddr::from([10, 128, 0, 2]), IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, 2])];
    let mut app = Zone { name: "app".into(), ..Zone::default() };
    app.names.insert("web".into(), web.into());
    app.names.insert("many".into(), (10..90).map(|n| IpAddr::from([10, 128, 0, n])).collect());
    app.pointers.extend(web.map(|address| (address, "web".to_owned())));
    for service in ["web", "many"] {
        let http = Some("http".into());
        let ports = vec![SrvPortRange { protocol: "tcp".into(), first: 80, last: 81, name: http }];
        let targets = vec![Target { name: service.into(), weight: 1 }];
        app.services.insert(service.into(), ServiceRecords { ports, targets });
    }
    let mut other = Zone { name: "other".into(), ..Zone::default() };
    other.names.insert("db".into(), vec![OTHER_NETWORK]);
    let host = vec![IpAddr::from([10, 128, 0, 1])];
    let view =
        SandboxView { networks: vec!["1".into()], host, forward: true, ..Default::default() };
    Zones {
        networks: [("1".into(), app), ("2".into(), other)].into(),
        sandboxes: vec![(SANDBOX, view)].into(),
        ttl: 5,
        ..Zones::default()
    }
});

static HOST: LazyLock<(Runtime, Handler)> = LazyLock::new(|| {
    let key = TransferKey { algorithm: Hmac::Sha256, name: name("ns2."), secret: SECRET.to_vec() };
    let subnets = ["10.128.0.0/24".parse().expect("a subnet")].into();
    let domain = SharedDomain::default();
    domain.apply(ZonesChange::whole(&ZONES), Some(DomainSettings { subnets, keys: vec![key] }));
    let runtime = Builder::new_current_thread().build().expect("a runtime");
    (runtime, Handler::new(Ipv4Addr::LOCALHOST.into(), domain))
});

const SANDBOX: &str = "sandbox";
const SECRET: &[u8] = b"0123456789abcdef";
const OTHER_NETWORK: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 129, 0, 2));

#[cfg(test)]
#[path = "../../../fuzz/mutate.rs"]
mod mutate;

#[test]
fn mutated_queries_get_well_formed_replies() {
    mutate::check(seeds(), run, 1_000);
}

#[test]
fn question_that_points_into_the_header_gets_formerr_from_both_servers() {
    let found_by_fuzzing = data_encoding::HEXLOWER.decode(
        b"014e00000001000000000000046d000000c00000000000000008617070076f76656170700708696e7465726e616c0000010001",
    );
    let packet = |flags: u8, questions: &[&[u8]]| {
        let count = u8::try_from(questions.len()).unwrap();
        [&[1, b'x', flags, 0, 0, count, 0, 0, 0, 0, 0, 0], &questions.concat()[..]].concat()
    };
    for packet in [
        found_by_fuzzing.unwrap(),
        // The pointer ends the name with a zero byte of the flags or counts.
        packet(0, &[b"\x07overlay\x08internal\xc0\x02\0\xfc\0\x01"]), // AXFR
        packet(0, &[b"\x07overlay\x08internal\xc0\x07\0\x06\0\x01"]), // SOA
        packet(5 << 3, &[b"\x07overlay\x08internal\xc0\x03\0\x06\0\x01"]), // UPDATE
        packet(0, &[b"\x03web\0\0\x01\0\x01", b"\xc0\0\0\x01\0\x01"]), // in a second question
    ] {
        assert!(Message::from_vec(&packet).is_ok(), "hickory accepts {packet:02x?}");
        let (runtime, handler) = &*HOST;
        let from = SocketAddr::from((Ipv4Addr::LOCALHOST, 5353));
        for (protocol, transport) in
            [(Protocol::Udp, Transport::Udp), (Protocol::Tcp, Transport::Tcp)]
        {
            let host = runtime.block_on(handler.answer(packet.clone(), from, protocol));
            assert_eq!(host.len(), 1);
            let host = decode_reply(&packet, &host[0], PLAIN_LIMIT);
            for reply in [host, ask_sandbox(&packet, transport, PLAIN_LIMIT).unwrap()] {
                assert_eq!(reply.metadata.response_code, ResponseCode::FormErr, "{packet:02x?}");
                assert!(reply.queries.is_empty(), "{packet:02x?}");
            }
        }
    }
}

#[test]
fn pointer_bytes_outside_a_label_length_are_not_rejected() {
    // 0xc0 occurs in a label, in the type, and as the owner name of an additional record.
    let header = [0, 7, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1];
    let question = b"\x02\xc0\x00\0\xc0\x00\0\x01";
    let additional = b"\xc0\x0c\0\x01\0\x01\0\0\0\0\0\x04\x0a\0\0\x01";
    assert!(run(&[[&header[..], question, additional].concat()]));
}
