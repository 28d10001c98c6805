//! Opens a sandbox's DNS sockets inside its network namespace. They stay in that namespace
//! whichever process holds them.
//!
//! The sockets are not bound to port 53: a NAT rule in the sandbox redirects queries to them. A DNS
//! server in the sandbox can therefore bind port 53 on all addresses. The rule precedes the
//! container engine's, and queries for names that overlayd does not know are forwarded to the
//! engine's DNS server.

use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dns::Transport;
use dns::server::{EngineResolver, SocketFuture, Sockets};
use keeper_types::DNS_FORWARD_SOURCE;
pub(crate) use keeper_types::{
    DNS_ADDRESS, DNS_LISTEN_ADDRESS, HOST_DNS_ADDRESS, HOST_DNS_LISTEN_ADDRESS,
};
use overlay::kernel::netns::Netns;
use parking_lot::Mutex;
use rustix::net::sockopt;
use socket2::{Domain, Protocol, Socket, Type};

/// Opens both sockets in a namespace.
///
/// # Errors
/// The namespace cannot be entered, or something in it has the port.
pub(crate) async fn open(netns: &Netns) -> io::Result<Sockets> {
    netns
        .spawn(|| {
            let udp = socket(Type::DGRAM, Protocol::UDP, DNS_LISTEN_ADDRESS)?;
            let tcp = socket(Type::STREAM, Protocol::TCP, DNS_LISTEN_ADDRESS)?;
            tcp.listen(BACKLOG)?;
            Ok(Sockets { udp: udp.into(), tcp: tcp.into() })
        })
        .await?
}

/// Opens the UDP and TCP sockets of the host's DNS server, in this namespace.
///
/// # Errors
/// The address is not the host's, or another program has its port.
pub(crate) fn open_here(at: SocketAddr) -> io::Result<Vec<OwnedFd>> {
    let open = || {
        let tcp = socket(Type::STREAM, Protocol::TCP, at)?;
        tcp.listen(BACKLOG)?;
        Ok(vec![socket(Type::DGRAM, Protocol::UDP, at)?.into(), tcp.into()])
    };
    // Name the address in the error, because its port may differ from the configured one.
    open().map_err(|error: io::Error| io::Error::new(error.kind(), format!("{at}: {error}")))
}

/// A resolver for the container engine's DNS server in the namespace of these sockets. Its queries
/// fail if there is no such server, or the namespace cannot be entered.
pub(crate) fn engine_resolver(ours: &Sockets) -> EngineResolver {
    let netns = Netns::of_socket(&ours.udp).map(Arc::new).map_err(|error| error.kind());
    let presence = Arc::new(EnginePresence::default());
    let open = move |transport| {
        if presence.is_known_absent() {
            let absent: io::Result<OwnedFd> = Err(io::ErrorKind::NotFound.into());
            return Box::pin(std::future::ready(absent)) as SocketFuture;
        }
        let netns = netns.clone();
        let presence = presence.clone();
        let forward_source = SocketAddr::new(DNS_FORWARD_SOURCE.into(), 0);
        let socket = move || {
            // Fail if the engine has no DNS server here. The query could otherwise reach a DNS
            // server in the sandbox that forwards it back to the keeper.
            if !presence.check()? {
                return Err(io::ErrorKind::NotFound.into());
            }
            match transport {
                Transport::Udp => socket(Type::DGRAM, Protocol::UDP, forward_source),
                Transport::Tcp => socket(Type::STREAM, Protocol::TCP, forward_source),
            }
        };
        Box::pin(async move { Ok(netns?.spawn(socket).await??.into()) }) as SocketFuture
    };
    EngineResolver { address: DNS_ADDRESS, open: Box::new(open) }
}

/// Whether a sandbox has an engine's DNS server, and when that result expires. The socket table is
/// long during a burst of queries, so a result lasts in proportion to the time that it took.
#[derive(Default)]
struct EnginePresence(Mutex<Option<(bool, Instant)>>);

impl EnginePresence {
    /// Whether a current result says that there is no server. This call never blocks.
    fn is_known_absent(&self) -> bool {
        let last = self.0.try_lock().and_then(|last| *last);
        last.is_some_and(|(is_present, expires)| !is_present && Instant::now() < expires)
    }

    /// Whether the calling thread's namespace has a server.
    fn check(&self) -> io::Result<bool> {
        let mut last = self.0.lock();
        let begun = Instant::now();
        if let Some((is_present, expires)) = *last
            && begun < expires
        {
            return Ok(is_present);
        }
        let is_present = has_engine(&File::open("/proc/thread-self/net/udp")?)?;
        let lifetime = (begun.elapsed() * REUSE_FACTOR).min(MAX_REUSE);
        *last = Some((is_present, Instant::now() + lifetime));
        Ok(is_present)
    }
}

/// Enlarges a DNS server's receive buffer, which by default holds only about 250 queries. The
/// server also works if this fails.
pub(crate) fn make_room_for_bursts(sockets: &Sockets) {
    let _ = sockopt::set_socket_recv_buffer_size_force(&sockets.udp, RECEIVE_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&sockets.udp, RECEIVE_BYTES));
}

/// Whether a UDP socket table (`proc_pid_net(5)`) lists an engine's DNS server: another socket on
/// our IP address.
fn has_engine(table: impl Read) -> io::Result<bool> {
    let mut text = String::new();
    table.take(TABLE_LIMIT_BYTES).read_to_string(&mut text)?;
    let IpAddr::V4(ip) = DNS_ADDRESS.ip() else { return Ok(false) };
    let ip = u32::from_ne_bytes(ip.octets());
    let at = format!("{ip:08X}:");
    let ours = format!("{ip:08X}:{:04X}", DNS_LISTEN_ADDRESS.port());
    let mut sockets = text.lines().filter_map(|line| line.split_whitespace().nth(1));
    Ok(sockets.any(|local| local.starts_with(&at) && local != ours))
}

fn socket(kind: Type, protocol: Protocol, at: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(at), kind, Some(protocol))?;
    socket.set_reuse_address(kind == Type::STREAM)?;
    if at.ip().is_loopback() && at.is_ipv4() {
        // Allows binding before `lo` is up, when 127.0.0.11 is not a local address yet.
        socket.set_freebind_v4(true)?;
    }
    socket.bind(&at.into())?;
    Ok(socket)
}

/// Connections that wait to be accepted.
const BACKLOG: i32 = 1024;
/// The receive buffer size, which is enough for about 5,000 queries.
const RECEIVE_BYTES: usize = 2 << 20;
/// A reading of the socket table is reused for this multiple of the time that it took.
const REUSE_FACTOR: u32 = 50;
/// The longest time for which a reading is reused.
const MAX_REUSE: Duration = Duration::from_millis(500);
/// The read limit for the socket table, whose size the sandbox controls.
const TABLE_LIMIT_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_dns_socket_is_distinguished_from_other_sockets() {
        let line = |ip: [u8; 4], port: u16| {
            format!("  1: {:08X}:{port:04X} 00000000:0000 07\n", u32::from_ne_bytes(ip))
        };
        let own = line([127, 0, 0, 11], DNS_LISTEN_ADDRESS.port())
            + &line([0; 4], 53)
            + &line([127, 0, 0, 1], 53);
        assert!(!has_engine(own.as_bytes()).expect("it is text"));
        let with_engine = own + &line([127, 0, 0, 11], 40123);
        assert!(has_engine(with_engine.as_bytes()).expect("it is text"));
    }
}
