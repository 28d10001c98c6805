//! A sandbox DNS server on loopback sockets, and a client for it.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use dns::server::{EngineResolver, Forwarder, ResolvedNames, Server, SharedZones, Sockets};
use dns::{SandboxView, Transport, Upstreams, Zone, Zones, ZonesChange};
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::support;

/// The deadline for an expected reply.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Fails if `work` waits for timers that add up to more than `limit_ms`.
///
/// It counts consecutive short sleeps instead of reading the clock. The client and all servers
/// share one thread, so a stall of any length costs one tick, and load cannot cause a failure.
pub(crate) async fn within_timer_budget<T>(limit_ms: u64, work: impl Future<Output = T>) -> T {
    const TICK_MS: u64 = 10;
    let ticks = async {
        for _ in 0..limit_ms / TICK_MS {
            sleep(Duration::from_millis(TICK_MS)).await;
        }
    };
    tokio::select! {
        biased;
        output = work => output,
        () = ticks => panic!("still waiting after {limit_ms} ms of timer ticks"),
    }
}

/// A server for sandbox `s` on loopback. It stops when dropped.
pub(crate) struct TestServer {
    pub(crate) at: SocketAddr,
    pub(crate) zones: SharedZones,
    pub(crate) resolved: ResolvedNames,
    _end: DropGuard,
}

pub(crate) fn serve(zones: &Zones, forwarder: Forwarder) -> TestServer {
    serve_before(zones, forwarder, |ours| ours)
}

/// Starts a server. `engine` maps this server's address to the address of the container engine's
/// DNS server.
pub(crate) fn serve_before(
    zones: &Zones,
    forwarder: impl Into<Arc<Forwarder>>,
    engine: impl FnOnce(SocketAddr) -> SocketAddr,
) -> TestServer {
    let (at, udp, tcp) = support::sockets();
    let shared = SharedZones::default();
    shared.apply(ZonesChange::whole(zones));
    let sockets = Sockets { udp, tcp };
    let way = EngineResolver {
        address: engine(at),
        open: Box::new(|transport| Box::pin(open(transport))),
    };
    let server = Server::new("s".into(), sockets, shared.clone(), forwarder.into(), way);
    let server = server.unwrap();
    let resolved = server.resolved_names();
    let cancel = CancellationToken::new();
    tokio::spawn(server.run(cancel.clone()));
    TestServer { at, zones: shared, resolved, _end: cancel.drop_guard() }
}

async fn open(transport: Transport) -> std::io::Result<OwnedFd> {
    let any = "127.0.0.1:0".parse().unwrap();
    match transport {
        Transport::Udp => Ok(std::net::UdpSocket::bind::<SocketAddr>(any)?.into()),
        Transport::Tcp => {
            let socket = TcpSocket::new_v4()?;
            socket.bind(any)?;
            socket.as_fd().try_clone_to_owned()
        }
    }
}

/// `web` with one address, `many` with 100.
pub(crate) fn zones(upstream: Option<SocketAddr>) -> Zones {
    let mut zone = Zone { name: "app".into(), ..Zone::default() };
    zone.names.insert("web".into(), vec![IpAddr::from([10, 128, 0, 2])]);
    zone.names.insert("many".into(), (0..100).map(|n| IpAddr::from([10, 128, 1, n])).collect());
    let view = SandboxView { networks: vec!["n".into()], forward: true, ..Default::default() };
    Zones {
        networks: [("n".into(), zone)].into(),
        sandboxes: vec![("s", view)].into(),
        ttl: 5,
        upstreams: Upstreams { servers: upstream.into_iter().collect() },
    }
}

pub(crate) fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

pub(crate) async fn ask_udp(at: SocketAddr, message: &Message) -> Message {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&message.to_vec().unwrap(), at).await.unwrap();
    let mut buffer = [0; 4096];
    let len = timeout(TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    Message::from_vec(&buffer[..len]).unwrap()
}

pub(crate) async fn ask_on(stream: &mut TcpStream, message: &Message) -> Message {
    send_on(stream, message).await;
    receive_on(stream).await
}

pub(crate) async fn send_on(stream: &mut TcpStream, message: &Message) {
    let packet = message.to_vec().unwrap();
    let len = u16::try_from(packet.len()).unwrap();
    stream.write_all(&[&len.to_be_bytes()[..], &packet].concat()).await.unwrap();
}

pub(crate) async fn receive_on(stream: &mut TcpStream) -> Message {
    let mut reply = vec![0; usize::from(stream.read_u16().await.unwrap())];
    stream.read_exact(&mut reply).await.unwrap();
    Message::from_vec(&reply).unwrap()
}

pub(crate) fn addresses(message: &Message) -> Vec<IpAddr> {
    message.answers.iter().filter_map(|record| record.data.ip_addr()).collect()
}
