//! The blocking rtnetlink client, for other crates.

use std::io;

use netlink_packet_route::RouteNetlinkMessage;

use super::blocking::{BlockingSocket, ReadBudget};
use super::reply::split;
use crate::kernel::error::NetlinkError;

/// An rtnetlink socket in the host's or a network's namespace, which it keeps alive. Replies are
/// undecoded payloads, so that an unknown attribute cannot hide an object.
pub struct RouteSocket(BlockingSocket);

impl RouteSocket {
    /// Opens a socket in the namespace of the calling thread.
    ///
    /// # Errors
    /// The kernel refuses the socket.
    pub fn open_here() -> io::Result<Self> {
        BlockingSocket::open_here(ReadBudget::ALL).map(Self)
    }

    /// Sends a request with these `NLM_F_*` flags.
    ///
    /// # Errors
    /// The kernel rejects it.
    pub fn request(
        &mut self,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<Vec<Vec<u8>>, NetlinkError> {
        Ok(payloads(&self.0.request_raw(message, flags)?))
    }

    /// Dumps a list, and retries if the list changes meanwhile.
    ///
    /// # Errors
    /// The kernel rejects the request, or the list keeps changing.
    pub fn dump(&mut self, message: RouteNetlinkMessage) -> Result<Vec<Vec<u8>>, NetlinkError> {
        Ok(payloads(&self.0.dump_raw(message)?))
    }
}

fn payloads(replies: &[u8]) -> Vec<Vec<u8>> {
    split(replies).map(|reply| reply.payload.to_vec()).collect()
}
