//! Which endpoints of a host have ended, while its agent is dead and cannot withdraw them.
//!
//! The agent tells the keeper what each endpoint lives as long as. Other hosts ask through the tunnel, and the keeper looks then.
//!
//! ```text
//!   question: nonce, 16 bytes; then ids of endpoints, 16 bytes each, at most 60
//!   answer:   the same nonce; then those of them that have ended
//! ```
//! Over UDP, at the address of the host's router in a network, in the namespace that is the network's own. An answer is never longer
//! than its question, and says nothing about ids that the asker does not know.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;

pub use keeper_types::Life;
use overlay::kernel::netns::Netns;
use words::EndpointId;

use crate::file_id::FileId;

/// Which file stands for a namespace at a path, if that can be seen from here.
pub(super) fn mounted(path: &Path) -> Option<FileId> {
    FileId::of(path).ok()
}

/// Opens the socket on which a host answers in a network, in the namespace of that network.
///
/// # Errors
/// The namespace cannot be entered, or something in it has the port.
pub(super) async fn open(netns: &Netns) -> io::Result<std::net::UdpSocket> {
    netns.spawn(|| std::net::UdpSocket::bind(LISTENS)).await?
}

/// A question, or an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asked {
    /// Tells the answer to one question from others.
    pub nonce: [u8; NONCE],
    /// The endpoints asked about, or those that have ended.
    pub endpoints: Vec<EndpointId>,
}

impl Asked {
    /// As it goes over the wire.
    pub fn encode(&self) -> Vec<u8> {
        let ids = self.endpoints.iter().flat_map(|id| id.as_bytes());
        self.nonce.iter().chain(ids).copied().collect()
    }

    /// Reads one; `None` if it is none.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (nonce, ids) = bytes.split_first_chunk::<NONCE>()?;
        let (ids, rest) = ids.as_chunks::<{ EndpointId::LEN }>();
        let endpoints = ids.iter().map(|id| EndpointId::from_bytes(*id)).collect();
        (rest.is_empty() && ids.len() <= AT_ONCE).then_some(Self { nonce: *nonce, endpoints })
    }
}

/// Where a host answers, in a network's own namespace.
pub const PORT: u16 = 7949;
/// The address of that socket.
pub(crate) const LISTENS: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), PORT);
/// Ids in one question: it fits the least MTU of IPv6 (RFC 8200, section 5), 1,280 bytes.
pub const AT_ONCE: usize = 60;
/// Bytes that hold any question, and show a longer one.
pub const BUFFER: usize = 1_280;
const NONCE: usize = 16;
