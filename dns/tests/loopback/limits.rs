//! Tests of the limits on queries, connections, replies and the cache.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use dns::server::Forwarder;
use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{RData, Record, RecordType};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use crate::domain;
use crate::mock_upstream::{NEVER, address, next_message, send, upstream};
use crate::server::unidentified;
use crate::test_server::{
    TIMEOUT, addresses, ask_on, ask_udp, query, receive_on, send_on, serve, serve_before,
    within_timer_budget, zones,
};

/// Sends queries for `name` until one gets a reply, and returns that reply. Its ID is the number of
/// queries before it.
async fn first_reply(at: SocketAddr, name: &str) -> Message {
    /// Few enough for the server's receive buffer.
    const BATCH: u16 = 32;
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut question = query(name, RecordType::A);
    let marker = query("many.", RecordType::AAAA);
    for first in (0..8192).step_by(BATCH.into()) {
        for id in first..first + BATCH {
            question.metadata.id = id;
            send(&socket, &question, at).await;
        }
        // A server reads datagrams in order, and answers this one at once.
        send(&socket, &marker, at).await;
        let (reply, _) = next_message(&socket).await;
        if reply.queries != marker.queries {
            return reply;
        }
    }
    panic!("all queries for {name} are waiting");
}

#[tokio::test]
async fn external_queries_above_the_limit_of_a_sandbox_or_the_host_get_servfail() {
    let unresponsive = upstream(|_, _| None).await;
    let forwarder = Arc::new(Forwarder::with_timers(NEVER));
    let mut sandboxes = Vec::new();
    // The first four use their 16 reserved slots, and so leave 64 of the host's to the fifth.
    for limit in [4096, 4096, 4096, 4096, 64 + 16, 16] {
        let served = serve_before(&zones(Some(unresponsive.at)), forwarder.clone(), |ours| ours);
        let reply = first_reply(served.at, "example.com.").await.metadata;
        assert_eq!((reply.id, reply.response_code), (limit, ResponseCode::ServFail));
        sandboxes.push(served);
    }
}

#[tokio::test]
async fn a_query_above_the_limit_does_not_wait_for_the_sandboxs_identity() {
    let served = serve(&unidentified(), Forwarder::new());
    let start = Instant::now();
    let reply = first_reply(served.at, "web.").await;
    assert_eq!(addresses(&reply), [IpAddr::from([10, 128, 0, 2])]);
    // On a stalled machine, the held queries can expire first.
    let may_have_expired = start.elapsed() >= Duration::from_secs(4);
    assert!(reply.metadata.id == 1024 || may_have_expired, "{}", reply.metadata.id);
}

/// Connects from the loopback address of client number `client`.
async fn connect(at: SocketAddr, client: usize) -> TcpStream {
    let source = Ipv4Addr::new(127, 0, 1, u8::try_from(client + 1).unwrap());
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((source, 0).into()).unwrap();
    socket.connect(at).await.unwrap()
}

/// Opens `count` connections, 16 per client address, and resolves `name` on each.
async fn open_connections(at: SocketAddr, name: &str, count: usize) -> Vec<TcpStream> {
    let question = query(name, RecordType::A);
    let mut open = Vec::new();
    for number in 0..count {
        let mut stream = connect(at, number / 16).await;
        let reply = within_timer_budget(5_000, ask_on(&mut stream, &question)).await;
        assert_eq!(reply.answers.len(), 1);
        open.push(stream);
    }
    open
}

async fn expect_closed(stream: &mut TcpStream) {
    let read = within_timer_budget(5_000, stream.read(&mut [0])).await;
    assert_eq!(read.unwrap(), 0);
}

#[tokio::test]
async fn the_host_server_closes_a_clients_17th_connection() {
    let (at, _domain, _end) = domain::serve(1).await;
    let _open = open_connections(at, HOST_NAME, 16).await;
    expect_closed(&mut connect(at, 0).await).await;
    let mut other_client = connect(at, 1).await;
    assert_eq!(ask_on(&mut other_client, &query(HOST_NAME, RecordType::A)).await.answers.len(), 1);
}

/// Checks that the connection after `limit` is served only once an idle one has been closed.
async fn check_connection_limit(at: SocketAddr, name: &str, limit: usize) {
    let start = Instant::now();
    let mut idle = open_connections(at, name, limit).await;
    let mut waiting = connect(at, limit / 16).await;
    send_on(&mut waiting, &query(name, RecordType::A)).await;
    let reply = within_timer_budget(11_000, receive_on(&mut waiting)).await;
    assert_eq!(reply.answers.len(), 1);
    assert!(start.elapsed() >= Duration::from_secs(10), "{name} after {:?}", start.elapsed());
    expect_closed(&mut idle[0]).await;
}

#[tokio::test]
async fn a_connection_above_the_limit_waits_until_one_has_been_idle_for_10_s() {
    // This process holds both ends of each connection, and the usual soft limit is 1,024 files.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let sandbox = serve(&zones(None), Forwarder::new());
    let (host, _domain, _end) = domain::serve(1).await;
    tokio::join!(
        check_connection_limit(sandbox.at, "web.", 1024),
        check_connection_limit(host, HOST_NAME, 256),
    );
}

#[tokio::test]
async fn a_udp_reply_has_at_most_4096_bytes() {
    let mut zones = zones(None);
    let many = (0..=255).map(|n| IpAddr::from([10, 128, 1, n])).collect();
    zones.networks.get_mut("n").unwrap().names.insert("many".into(), many);
    let served = serve(&zones, Forwarder::new());
    let mut edns = Edns::new();
    edns.set_max_payload(u16::MAX);
    let mut question = query("many.", RecordType::A);
    question.set_edns(edns);

    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    send(&socket, &question, served.at).await;
    let mut buffer = [0; 8192];
    let len = timeout(TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    // One more record would take up to 20 bytes.
    assert!((4077..=4096).contains(&len), "{len}");
    assert!(Message::from_vec(&buffer[..len]).unwrap().metadata.truncation);
}

#[tokio::test]
async fn a_cached_reply_expires_with_its_ttl() {
    let upstream = upstream(|question, reply| {
        address(question, reply)?;
        reply.answers[0].ttl = 1;
        Some(())
    })
    .await;
    let served = serve(&zones(Some(upstream.at)), Forwarder::with_timers(NEVER));
    let start = Instant::now();
    let asked_again = async {
        while upstream.asked.load(Ordering::SeqCst) < 2 {
            sleep(Duration::from_millis(20)).await;
            let reply = ask_udp(served.at, &query("example.com.", RecordType::A)).await;
            assert_eq!(reply.answers[0].ttl, 1, "an expired reply has a TTL of 0");
        }
    };
    timeout(TIMEOUT, asked_again).await.unwrap();
    assert!(start.elapsed() >= Duration::from_secs(1), "{:?}", start.elapsed());
}

/// Answers with a record of 50 kB.
fn large_record(question: &Query, reply: &mut Message) -> Option<()> {
    let data = RData::NULL(NULL::with(vec![0; 50_000]));
    reply.add_answer(Record::from_rdata(question.name().clone(), 3600, data));
    Some(())
}

#[tokio::test]
async fn the_cache_drops_the_oldest_replies_above_2_mib() {
    let upstream = upstream(large_record).await;
    let served = serve(&zones(Some(upstream.at)), Forwarder::with_timers(NEVER));
    let is_cached = async |number: usize| {
        let before = upstream.asked.load(Ordering::SeqCst);
        ask_udp(served.at, &query(&format!("n{number}.example."), RecordType::NULL)).await;
        upstream.asked.load(Ordering::SeqCst) == before
    };
    for number in 0..40 {
        assert!(!is_cached(number).await, "{number}");
    }
    assert!(is_cached(0).await, "2.0 MB fit");
    for number in 40..42 {
        assert!(!is_cached(number).await, "{number}");
    }
    assert!(is_cached(39).await, "a recent reply stays");
    assert!(!is_cached(0).await, "2.1 MB do not fit");
}

/// A name that the host's server has.
const HOST_NAME: &str = "web-0.app.overlay.internal.";
