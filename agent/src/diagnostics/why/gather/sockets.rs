//! TCP, UDP and ICMP probes. A short-lived thread opens each socket in its namespace, and all
//! waiting is asynchronous.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::{Duration, Instant};

use api::types::Protocol;
use overlay::kernel::current_netns;
use overlay::kernel::netns::Netns;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{interval, timeout};
use types::checksum;

use crate::diagnostics::why::facts::{Outcome, TunnelFacts};

/// Makes one connection from `netns`, or sends an ICMP echo request if no port is given. It sends
/// no application data.
pub(super) async fn attempt(
    netns: &Netns,
    ip: IpAddr,
    port: Option<u16>,
    protocol: Protocol,
) -> Outcome {
    let address = SocketAddr::new(ip, port.unwrap_or(0));
    let attempt = async {
        match (port, protocol) {
            (None, _) => ping(netns, address).await,
            (Some(_), Protocol::Udp) => exchange(&udp(netns, address).await?, &[], |_| true).await,
            (Some(_), _) => handshake(netns, address).await,
        }
    };
    match timeout(CONNECT_TIME, attempt).await {
        Ok(Ok(took)) => Outcome::Connected { micros: micros(took) },
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Outcome::Refused,
        Ok(Err(error)) => Outcome::Error(error.to_string()),
        Err(_) => Outcome::TimedOut,
    }
}

/// A UDP socket in `netns` that is connected to `peer`.
pub(super) async fn udp(netns: &Netns, peer: SocketAddr) -> io::Result<UdpSocket> {
    connected(netns, peer, Type::DGRAM, socket2::Protocol::UDP).await
}

/// Repeats a datagram until `is_reply` accepts a reply, and returns the time since the last
/// transmission. The caller sets the timeout.
pub(super) async fn exchange(
    socket: &UdpSocket,
    request: &[u8],
    mut is_reply: impl FnMut(&[u8]) -> bool,
) -> io::Result<Duration> {
    let (mut resend, mut sent, mut buffer) = (interval(RESEND), Instant::now(), vec![0; 4096]);
    loop {
        // Both arms are cancel-safe.
        tokio::select! {
            _ = resend.tick() => {
                sent = Instant::now();
                socket.send(request).await?;
            }
            len = socket.recv(&mut buffer) => if is_reply(&buffer[..len?]) {
                return Ok(sent.elapsed());
            },
        }
    }
}

/// Sends small and `mtu`-byte echo requests to a peer's router, until both are answered or the time
/// is up.
///
/// The peer does the same with the same nonce. The requests that arrive at each end show which
/// direction is broken.
pub(super) async fn probe_tunnel(
    netns: &Netns,
    router: Ipv6Addr,
    mtu: u32,
    nonce: [u8; 16],
) -> io::Result<TunnelFacts> {
    let bridge = netns.spawn(|| current_netns::index("br0")).await??;
    let socket = icmp(netns, SocketAddrV6::new(router, 0, 0, bridge).into()).await?;
    let large = (mtu as usize).saturating_sub(IPV6_HEADER).max(ECHO_LEN + 1);
    let mut facts = TunnelFacts { mtu, ..TunnelFacts::default() };
    let probe = async {
        let (mut resend, mut sent) = (interval(TUNNEL_RESEND), Vec::new());
        // Large probes are truncated to this buffer. The extra byte distinguishes them from small
        // probes.
        let mut buffer = [0; ECHO_LEN + 1];
        while facts.micros.is_none() || !facts.large_answered {
            let len = tokio::select! {
                _ = resend.tick() => {
                    let sequence = sent.len() as u16;
                    sent.push(Instant::now());
                    for len in [ECHO_LEN, large] {
                        // A failed send counts as a lost probe.
                        let _ = socket.send(&echo(V6_REQUEST, sequence, nonce, len)).await;
                    }
                    continue;
                }
                len = socket.recv(&mut buffer) => len.unwrap_or(0),
            };
            match (parse_echo(&buffer[..len], nonce), len > ECHO_LEN) {
                (Some((V6_REQUEST, _)), false) => facts.received_small = true,
                (Some((V6_REQUEST, _)), true) => facts.received_large = true,
                (Some((V6_REPLY, _)), true) => facts.large_answered = true,
                (Some((V6_REPLY, sequence)), false) => {
                    let took = sent.get(usize::from(sequence)).map(|at| micros(at.elapsed()));
                    facts.micros = facts.micros.or(took);
                }
                _ => {}
            }
        }
    };
    // After a timeout, `facts` holds what did arrive.
    let _ = timeout(TUNNEL_TIME, probe).await;
    Ok(facts)
}

async fn handshake(netns: &Netns, address: SocketAddr) -> io::Result<Duration> {
    let open = if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
    let socket = netns.spawn(open).await??;
    let begun = Instant::now();
    socket.connect(address).await?;
    Ok(begun.elapsed())
}

async fn ping(netns: &Netns, address: SocketAddr) -> io::Result<Duration> {
    let (socket, nonce) = (icmp(netns, address).await?, rand::random());
    let is_v4 = address.is_ipv4();
    let (request, reply) = if is_v4 { (V4_REQUEST, V4_REPLY) } else { (V6_REQUEST, V6_REPLY) };
    let is_reply = |packet: &[u8]| {
        // A raw IPv4 socket delivers the IP header too.
        let header = packet.first().filter(|_| is_v4).map_or(0, |b| usize::from(b & 0xf) * 4);
        packet.get(header..).and_then(|icmp| parse_echo(icmp, nonce)) == Some((reply, 0))
    };
    exchange(&socket, &echo(request, 0, nonce, ECHO_LEN), is_reply).await
}

/// A raw ICMP socket. Tokio has no type for one, but it is used with the same system calls as a UDP
/// socket.
async fn icmp(netns: &Netns, peer: SocketAddr) -> io::Result<UdpSocket> {
    let protocol =
        if peer.is_ipv4() { socket2::Protocol::ICMPV4 } else { socket2::Protocol::ICMPV6 };
    connected(netns, peer, Type::RAW, protocol).await
}

async fn connected(
    netns: &Netns,
    peer: SocketAddr,
    kind: Type,
    protocol: socket2::Protocol,
) -> io::Result<UdpSocket> {
    let open = move || Socket::new(Domain::for_address(peer), kind.nonblocking(), Some(protocol));
    let socket = netns.spawn(open).await??;
    socket.connect(&peer.into())?;
    UdpSocket::from_std(socket.into())
}

/// Encodes an echo request of `len` bytes (RFC 792, RFC 4443). The kernel replaces the checksum for
/// ICMPv6.
fn echo(kind: u8, sequence: u16, nonce: [u8; 16], len: usize) -> Vec<u8> {
    let mut packet = vec![0; len];
    packet[0] = kind;
    // Conntrack tells echo requests apart by their identifier.
    packet[4..6].copy_from_slice(&nonce[..2]);
    packet[6..8].copy_from_slice(&sequence.to_be_bytes());
    packet[8..ECHO_LEN].copy_from_slice(&nonce);
    let checksum = checksum::finish(checksum::sum(&packet));
    packet[2..4].copy_from_slice(&checksum);
    packet
}

/// The type and sequence number of an echo message that has `nonce`.
fn parse_echo(packet: &[u8], nonce: [u8; 16]) -> Option<(u8, u16)> {
    (packet.get(8..ECHO_LEN)? == nonce)
        .then(|| (packet[0], u16::from_be_bytes([packet[6], packet[7]])))
}

fn micros(duration: Duration) -> u32 {
    duration.as_micros().try_into().unwrap_or(u32::MAX)
}

/// The connection timeout. It is long enough for a retransmitted SYN, and for the 3 s by which the
/// load balancer delays a refusal when a service has several backends.
const CONNECT_TIME: Duration = Duration::from_millis(3500);
const RESEND: Duration = Duration::from_secs(1);
const TUNNEL_TIME: Duration = Duration::from_millis(1500);
const TUNNEL_RESEND: Duration = Duration::from_millis(100);
/// The length of the ICMP header plus the nonce.
const ECHO_LEN: usize = 8 + 16;
const IPV6_HEADER: usize = 40;
const V4_REQUEST: u8 = 8;
const V4_REPLY: u8 = 0;
const V6_REQUEST: u8 = 128;
const V6_REPLY: u8 = 129;
