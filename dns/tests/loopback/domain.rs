//! Tests of the host DNS server on loopback sockets.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use dns::server::{DomainServer, DomainSettings, SharedDomain, Sockets};
use dns::{TransferKey, Zone, Zones, ZonesChange};
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{Name, RecordType, TSigVerifier, TSigner};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::support;

/// Starts a server. Returns its address, its records, and a guard that stops it.
pub(crate) async fn serve(names: u32) -> (SocketAddr, SharedDomain, DropGuard) {
    let (at, udp, tcp) = support::sockets();
    let domain = SharedDomain::default();
    let key: TransferKey = KEY.parse().unwrap();
    let subnets = ["10.128.0.0/20".parse().unwrap()].into();
    let settings = DomainSettings { keys: vec![key], subnets };
    domain.apply(ZonesChange::whole(&zones(names)), Some(settings));
    let server = DomainServer::new(Sockets { udp, tcp }, domain.clone()).unwrap();
    let cancel = CancellationToken::new();
    tokio::spawn(server.run(cancel.clone()));
    (at, domain, cancel.drop_guard())
}

fn zones(names: u32) -> Zones {
    let address = |n: u32| vec![IpAddr::V4((0x0a80_0000 + n).into())];
    let names = (0..names).map(|n| (format!("web-{n}"), address(n))).collect();
    let app = Zone { name: "app".into(), names, ..Zone::default() };
    Zones { networks: [("n".into(), app)].into(), ttl: 5, ..Zones::default() }
}

fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

async fn ask(at: SocketAddr, name: &str) -> Message {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&query(name, RecordType::A).to_vec().unwrap(), at).await.unwrap();
    let mut buffer = [0; 1500];
    let len = timeout(TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    Message::from_vec(&buffer[..len]).unwrap()
}

/// A signed zone transfer request, and the verifier for the response.
fn signed(zone: &str, secret: &[u8]) -> (Vec<u8>, Option<TSigVerifier>) {
    let mut question = query(zone, RecordType::AXFR);
    let name = Name::from_ascii("ns2.").unwrap();
    let signer = TSigner::new(secret.to_vec(), TsigAlgorithm::HmacSha256, name, 300).unwrap();
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let (signature, verifier) = signer.sign_message(&question, now).unwrap();
    question.set_signature(signature);
    (question.to_vec().unwrap(), verifier)
}

/// Transfers a zone as a secondary DNS server does, with an optional TSIG secret.
async fn copy(at: SocketAddr, zone: &str, secret: Option<&[u8]>) -> Vec<Message> {
    let (question, mut verifier) = match secret {
        Some(secret) => signed(zone, secret),
        None => (query(zone, RecordType::AXFR).to_vec().unwrap(), None),
    };
    let mut stream = TcpStream::connect(at).await.unwrap();
    stream.write_u16(question.len() as u16).await.unwrap();
    stream.write_all(&question).await.unwrap();
    let (mut messages, mut soas) = (Vec::new(), 0);
    while soas < 2 {
        let len = timeout(TIMEOUT, stream.read_u16()).await.unwrap().unwrap();
        let mut bytes = vec![0; len.into()];
        stream.read_exact(&mut bytes).await.unwrap();
        let message = Message::from_vec(&bytes).unwrap();
        if message.metadata.response_code != ResponseCode::NoError {
            return vec![message];
        }
        verifier.as_mut().unwrap().verify(&bytes).expect("signed, with the one before");
        let kinds = message.answers.iter().map(|record| record.record_type());
        soas += kinds.filter(|kind| *kind == RecordType::SOA).count();
        messages.push(message);
    }
    messages
}

#[tokio::test]
async fn host_server_answers_from_the_current_zones() {
    let (at, domain, _end) = serve(1).await;
    let found = ask(at, "Web-0.app.overlay.internal.").await;
    assert!(found.metadata.authoritative);
    assert_eq!(found.answers[0].data.ip_addr(), Some(IpAddr::from([10, 128, 0, 0])));
    let missing = ask(at, "web-1.app.overlay.internal.").await;
    assert_eq!(missing.metadata.response_code, ResponseCode::NXDomain);
    assert_eq!(
        missing.authorities[0].record_type(),
        RecordType::SOA,
        "the SOA sets the negative TTL"
    );
    domain.apply(ZonesChange::between(&zones(1), &zones(2)), None);
    assert_eq!(ask(at, "web-1.app.overlay.internal.").await.answers.len(), 1);
    // REFUSED makes a resolver try its next server.
    let others = ask(at, "example.com.").await.metadata.response_code;
    assert_eq!(others, ResponseCode::Refused);
}

#[tokio::test]
async fn zone_transfer_requires_a_tsig_key() {
    let (at, _domain, _end) = serve(2500).await;
    let secret = b"0123456789abcdef";
    let messages = copy(at, "overlay.internal.", Some(secret)).await;
    assert!(messages.len() > 10);
    let records = messages.iter().flat_map(|message| &message.answers);
    assert_eq!(records.filter(|record| record.record_type() == RecordType::A).count(), 2501);

    // Over UDP the reply is only the SOA, because the source address may be spoofed.
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&signed("overlay.internal.", secret).0, at).await.unwrap();
    let mut buffer = [0; 1500];
    let len = timeout(TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    assert_eq!(Message::from_vec(&buffer[..len]).unwrap().answers.len(), 1);

    let code = |messages: Vec<Message>| messages[0].metadata.response_code;
    assert_eq!(code(copy(at, "overlay.internal.", None).await), ResponseCode::Refused);
    let guessed = copy(at, "overlay.internal.", Some(b"fedcba9876543210")).await;
    assert_eq!(code(guessed), ResponseCode::NotAuth);
    assert_eq!(code(copy(at, "example.com.", Some(secret)).await), ResponseCode::NotAuth);
}

#[tokio::test]
async fn each_24_of_a_subnet_is_a_reverse_zone() {
    let (at, _domain, _end) = serve(1).await;
    for third_octet in 0..=16 {
        let zone = format!("{third_octet}.128.10.in-addr.arpa.");
        let messages = copy(at, &zone, Some(b"0123456789abcdef")).await;
        let expected = if third_octet < 16 { ResponseCode::NoError } else { ResponseCode::NotAuth };
        assert_eq!(messages[0].metadata.response_code, expected, "{zone}");
    }
}

/// A TSIG key whose secret is `0123456789abcdef`.
const KEY: &str = "hmac-sha256:ns2:MDEyMzQ1Njc4OWFiY2RlZg==";
const TIMEOUT: Duration = Duration::from_secs(60);
