//! TCP, UDP and ICMP probes. A short-lived thread opens each socket in its namespace, and all
//! waiting is asynchronous.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::{Duration, Instant};

use api::types::Protocol;
use overlay::kernel::current_netns;
use overlay::kernel::netns::Netns;
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{interval, timeout};

use crate::diagnostics::why::facts::{Outcome, STALLED, TunnelFacts};
use crate::host::echo::{self, ECHO_LEN, Echo};

/// Makes one connection from `netns`, or sends an ICMP echo request if no port is given. It sends
/// no application data. A traced attempt has a `source_port`, and a shorter timeout.
pub(super) async fn attempt(
    netns: &Netns,
    ip: IpAddr,
    port: Option<u16>,
    protocol: Protocol,
    source_port: Option<u16>,
) -> Outcome {
    let address = SocketAddr::new(ip, port.unwrap_or(0));
    let attempt = async {
        match (port, protocol) {
            (None, _) => ping(netns, address, source_port).await,
            (Some(_), Protocol::Udp) => {
                exchange(&udp(netns, address, source_port).await?, &[], |_| true).await
            }
            (Some(_), _) => handshake(netns, address, source_port).await,
        }
    };
    match timeout(if source_port.is_some() { TRACED_TIME } else { CONNECT_TIME }, attempt).await {
        Ok(Ok(took)) => Outcome::Connected { micros: micros(took) },
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Outcome::Refused,
        Ok(Err(error)) => Outcome::Error(error.to_string()),
        Err(_) => Outcome::TimedOut,
    }
}

/// A UDP socket in `netns` that is connected to `peer`.
pub(super) async fn udp(
    netns: &Netns,
    peer: SocketAddr,
    source_port: Option<u16>,
) -> io::Result<UdpSocket> {
    connected(open(netns, peer, Type::DGRAM, socket2::Protocol::UDP, source_port).await?, peer)
}

/// Repeats a datagram until `is_reply` accepts a reply, and returns the time since the last
/// transmission. The caller sets the timeout.
pub(super) async fn exchange(
    socket: &UdpSocket,
    request: &[u8],
    mut is_reply: impl FnMut(&[u8]) -> bool,
) -> io::Result<Duration> {
    let mut resend = interval(RESEND);
    let mut sent = Instant::now();
    let mut buffer = vec![0; 4096];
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

/// Sends small and `mtu`-byte echo requests to a peer's router. Returns `None` if the network has
/// no bridge.
///
/// The peer does the same with the same nonce. The requests that arrive at each end show which
/// direction is broken.
pub(super) async fn probe_tunnel(
    netns: &Netns,
    router: Ipv6Addr,
    mtu: u32,
    nonce: [u8; 16],
) -> io::Result<Option<TunnelFacts>> {
    let bridge = match netns.spawn(|| current_netns::index("br0")).await? {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => return Ok(None),
        bridge => bridge?,
    };
    let socket = icmp(netns, SocketAddrV6::new(router, 0, 0, bridge).into()).await?;
    let large = (mtu as usize).saturating_sub(IPV6_HEADER);
    let seen = echo::measure(&socket, Echo::V6, nonce, large).await;
    Ok(Some(TunnelFacts {
        micros: seen.quality.map(|quality| quality.rtt_us),
        mtu,
        large_answered: seen.large_answered,
        received_small: seen.received_small,
        received_large: seen.received_large,
        quality: seen.quality,
        large_is_unclear: !seen.large_answered && !seen.drops_large(),
    }))
}

async fn handshake(
    netns: &Netns,
    address: SocketAddr,
    source_port: Option<u16>,
) -> io::Result<Duration> {
    let socket = open(netns, address, Type::STREAM, socket2::Protocol::TCP, source_port).await?;
    let begun = Instant::now();
    let stream = TcpSocket::from_std_stream(socket.into()).connect(address).await?;
    let took = begun.elapsed();
    let socket = Socket::from(stream.into_std()?);
    // A lingering close waits for the acknowledgement of its FIN, which shows that the server's
    // side is established too.
    socket.set_linger(Some(LINGER))?;
    let close = move || {
        let begun = Instant::now();
        drop(socket);
        begun.elapsed()
    };
    if tokio::task::spawn_blocking(close).await? < LINGER.mul_f32(0.95) {
        Ok(took)
    } else {
        Err(io::Error::other(STALLED))
    }
}

async fn ping(netns: &Netns, address: SocketAddr, identifier: Option<u16>) -> io::Result<Duration> {
    let socket = icmp(netns, address).await?;
    let echo = Echo::icmp(address.ip());
    let mut nonce: [u8; 16] = rand::random();
    // A request's identifier is the start of its nonce.
    if let Some(identifier) = identifier {
        nonce[..2].copy_from_slice(&identifier.to_be_bytes());
    }
    let is_reply = |packet: &[u8]| echo.reply(packet, nonce).is_some();
    exchange(&socket, &echo.request(0, nonce, ECHO_LEN), is_reply).await
}

/// A raw ICMP socket. Tokio has no type for one, but it is used with the same system calls as a UDP
/// socket.
async fn icmp(netns: &Netns, peer: SocketAddr) -> io::Result<UdpSocket> {
    let protocol =
        if peer.is_ipv4() { socket2::Protocol::ICMPV4 } else { socket2::Protocol::ICMPV6 };
    connected(open(netns, peer, Type::RAW, protocol, None).await?, peer)
}

fn connected(socket: Socket, peer: SocketAddr) -> io::Result<UdpSocket> {
    socket.connect(&peer.into())?;
    UdpSocket::from_std(socket.into())
}

async fn open(
    netns: &Netns,
    peer: SocketAddr,
    kind: Type,
    protocol: socket2::Protocol,
    source_port: Option<u16>,
) -> io::Result<Socket> {
    let open = move || Socket::new(Domain::for_address(peer), kind.nonblocking(), Some(protocol));
    let socket = netns.spawn(open).await??;
    if let Some(port) = source_port {
        let any = if peer.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        socket.bind(&SocketAddr::new(any, port).into())?;
    }
    Ok(socket)
}

fn micros(duration: Duration) -> u32 {
    duration.as_micros().try_into().unwrap_or(u32::MAX)
}

/// The connection timeout. It is long enough for a retransmitted SYN, and for the 3 s by which the
/// load balancer delays a refusal when a service has several backends.
const CONNECT_TIME: Duration = Duration::from_millis(3500);
const LINGER: Duration = Duration::from_secs(2);
const RESEND: Duration = Duration::from_secs(1);
const TRACED_TIME: Duration = Duration::from_millis(1200);
const IPV6_HEADER: usize = 40;
