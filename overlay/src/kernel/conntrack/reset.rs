//! Resets idle TCP connections whose conntrack entries were deleted.
//!
//! A client accepts a reset only with the exact sequence number, which conntrack does not report.
//! The client is therefore sent a SYN-ACK, and answers with a challenge ACK (RFC 5961, section 4).
//! That ACK is load-balanced again, and its receiver resets the connection.
//!
//! ```text
//! client <-- SYN-ACK --- this namespace, from the address that the client connected to
//! client --- ACK ------> another backend, or the rule that rejects a service without backends
//! client <-- RST -------
//! ```
//!
//! Unlike other segments, a SYN-ACK creates no conntrack entry here, and passes the host's NAT with
//! any sequence number.
//!
//! The server is sent an ACK with a wrong sequence number, which it answers in the same way. If that
//! answer is addressed to this namespace, no socket matches it, and the kernel resets the server. A router
//! or a host that would forward the answer has a rule for that.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tracing::debug;
use types::checksum;

use crate::build::rules::RESET_MARK;
use crate::kernel::Kernel;
use crate::state::NetnsKey;

/// The two ends of a TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Connection {
    pub(super) client: SocketAddr,
    pub(super) server: SocketAddr,
}

/// A connection before and after this namespace's NAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NatConnection {
    pub(super) before: Connection,
    pub(super) after: Connection,
}

impl Kernel {
    /// Resets both ends.
    pub(super) async fn reset(self, ns: NetnsKey, connections: Vec<NatConnection>) {
        let mut segments = Vec::new();
        for NatConnection { before, after } in connections {
            segments.push(Segment::to_client([before.client, before.server], 0));
            // A host forwards to a router, which evicts its own entry for the server.
            if ns != NetnsKey::Host {
                segments.push(Segment::server_reset(&ns, [after.client, after.server]));
            }
        }
        self.send_repeatedly(ns, segments.into()).await;
    }

    /// Sends each segment several times, because TCP retransmits none of the three segments. The
    /// namespace is opened for each attempt, so that it can be removed in between.
    pub(super) async fn send_repeatedly(self, ns: NetnsKey, segments: Arc<[Segment]>) {
        for delay in DELAYS_S {
            tokio::time::sleep(Duration::from_secs(delay)).await;
            let Ok(open) = self.open(&ns) else { return };
            let segments = segments.clone();
            if let Err(error) = open.spawn(move || send_all(segments.iter().copied())).await {
                debug!(%ns, %error, "cannot reset idle connections");
            }
        }
    }
}

/// A TCP segment without data, whose sequence numbers are zero.
#[derive(Clone, Copy)]
pub(super) struct Segment {
    from: SocketAddr,
    to: SocketAddr,
    flags: u8,
    /// The packet mark.
    mark: u32,
}

impl Segment {
    /// Makes the client send an ACK.
    pub(super) fn to_client([client, server]: [SocketAddr; 2], mark: u32) -> Self {
        Self { from: server, to: client, flags: SYN_ACK, mark }
    }

    /// Makes the server send an ACK.
    pub(super) fn to_server([client, server]: [SocketAddr; 2], mark: u32) -> Self {
        Self { from: client, to: server, flags: ACK, mark }
    }

    /// Makes the server send an ACK that `ns` answers with a reset.
    pub(super) fn server_reset(ns: &NetnsKey, ends: [SocketAddr; 2]) -> Self {
        let mark = if matches!(ns, NetnsKey::Sandbox(_)) { 0 } else { RESET_MARK };
        Self::to_server(ends, mark)
    }
}

/// Sends all segments, and logs the last failure.
pub(super) fn send_all(segments: impl Iterator<Item = Segment>) {
    if let Some(error) = segments.filter_map(|segment| send(&segment).err()).last() {
        debug!(%error, "cannot probe an idle connection");
    }
}

/// Sends a segment from the calling thread's namespace. Each gets its own socket, because packets
/// that wait for an absent neighbour would fill a shared send buffer.
fn send(segment: &Segment) -> io::Result<()> {
    let to = SocketAddr::new(segment.to.ip(), 0);
    let with_ip_header = Some(Protocol::from(libc::IPPROTO_RAW));
    let socket = Socket::new(Domain::for_address(to), Type::RAW.nonblocking(), with_ip_header)?;
    socket.set_mark(segment.mark)?;
    // A policy rule may route by the source. Only an address of this namespace can be bound.
    let _ = socket.bind(&SocketAddr::new(segment.from.ip(), 0).into());
    socket.send_to(&encode(segment), &to.into()).map(drop)
}

/// Encodes the IP packet. The kernel fills in the length and the checksum of an IPv4 header.
fn encode(Segment { from, to, flags, .. }: &Segment) -> Vec<u8> {
    let octets = |address: &SocketAddr| match address.ip() {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let addresses = [octets(from), octets(to)].concat();
    let mut tcp = [0; TCP_LEN as usize];
    tcp[..2].copy_from_slice(&from.port().to_be_bytes());
    tcp[2..4].copy_from_slice(&to.port().to_be_bytes());
    tcp[12..14].copy_from_slice(&[(TCP_LEN / 4) << 4, *flags]);
    let pseudo_header = checksum::sum(&addresses) + checksum::sum(&[0, TCP, 0, TCP_LEN]);
    let sum = checksum::finish(pseudo_header + checksum::sum(&tcp));
    tcp[16..18].copy_from_slice(&sum);
    let header: &[u8] = match to {
        SocketAddr::V4(_) => &[0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, TCP, 0, 0],
        SocketAddr::V6(_) => &[0x60, 0, 0, 0, 0, TCP_LEN, TCP, HOP_LIMIT],
    };
    [header, &addresses[..], &tcp[..]].concat()
}

/// The delay before each attempt. Linux sends at most one challenge ACK per connection in 500 ms.
pub(super) const DELAYS_S: [u64; 4] = [0, 1, 2, 4];
const TCP: u8 = 6;
const TCP_LEN: u8 = 20;
const ACK: u8 = 0x10;
const SYN_ACK: u8 = 0x12;
const HOP_LIMIT: u8 = 64;
