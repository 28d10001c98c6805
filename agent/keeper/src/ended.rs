//! The liveness protocol, by which other hosts learn which endpoints have exited while this host's
//! agent is down.
//!
//! The agent tells the keeper which process or namespace each endpoint's lifetime is tied to. When
//! a query arrives, the keeper checks whether that process or namespace still exists.
//!
//! ```text
//!   query: a 16-byte nonce, then at most 60 endpoint IDs of 16 bytes each
//!   reply: the same nonce, then the IDs of those that have exited
//! ```
//! Queries go over UDP to the host's router address, in the network's own namespace. A reply is
//! never longer than its query, and reveals nothing about IDs that the sender did not already know.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;

pub use keeper_types::Lifetime;
use overlay::kernel::netns::Netns;
use types::EndpointId;

use crate::file_id::FileId;

/// The identity of the namespace at a path, if it is visible to this process.
pub(super) fn mounted(path: &Path) -> Option<FileId> {
    FileId::of(path).ok()
}

/// Opens the socket for liveness queries in a network's namespace.
///
/// # Errors
/// The namespace cannot be entered, or something in it has the port.
pub(super) async fn open(netns: &Netns) -> io::Result<std::net::UdpSocket> {
    netns.spawn(|| std::net::UdpSocket::bind(LISTENS)).await?
}

/// A liveness query or its reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LivenessMessage {
    /// Matches a reply to its query.
    pub nonce: [u8; NONCE],
    /// The endpoints to check (in a query), or those that have exited (in a reply).
    pub endpoints: Vec<EndpointId>,
}

impl LivenessMessage {
    /// Encodes the datagram.
    pub fn encode(&self) -> Vec<u8> {
        let ids = self.endpoints.iter().flat_map(|id| id.as_bytes());
        self.nonce.iter().chain(ids).copied().collect()
    }

    /// Decodes a datagram; `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (nonce, ids) = bytes.split_first_chunk::<NONCE>()?;
        let (ids, rest) = ids.as_chunks::<{ EndpointId::LEN }>();
        let endpoints = ids.iter().map(|id| EndpointId::from_bytes(*id)).collect();
        (rest.is_empty() && ids.len() <= MAX_IDS).then_some(Self { nonce: *nonce, endpoints })
    }
}

/// The UDP port for liveness queries, in a network's namespace.
pub const PORT: u16 = 7949;
/// The address of that socket.
pub(crate) const LISTENS: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), PORT);
/// The most IDs in one query. That many fit IPv6's minimum MTU of 1,280 bytes (RFC 8200, section
/// 5).
pub const MAX_IDS: usize = 60;
/// The receive buffer size. It is larger than any valid query, so an oversized one is detected.
pub const BUFFER: usize = 1_280;
const NONCE: usize = 16;
