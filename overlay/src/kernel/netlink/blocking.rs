//! A synchronous netlink socket for dumps and requests, used on a thread inside the namespace.
//!
//! A sandbox controls the length of its own dumps, so every read counts against a budget. The kernel does its work inside
//! `send(2)` and `recv(2)`, so a reply is always ready and no call waits.

use std::io;

use libc::MSG_DONTWAIT;
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable,
};
use netlink_sys::Socket;
use netlink_sys::constants::NETLINK_ROUTE;

use super::client::refusal;
use crate::kernel::error::NetlinkError;
use crate::state::NetnsKey;

/// Bytes that may still be read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadBudget(usize);

impl ReadBudget {
    pub(crate) const ALL: Self = Self(usize::MAX);

    /// What is not worth a wait: a longer list is given up.
    pub(crate) const SHORT: Self = Self(256 << 10);

    /// Bytes of a namespace's lists: of a sandbox some 1,000 interfaces or 20,000 addresses. `more` is for what we have put there ourselves.
    pub(crate) fn of(key: &NetnsKey, more: usize) -> Self {
        match key {
            NetnsKey::Sandbox(_) => Self((2 << 20) + more),
            NetnsKey::Host | NetnsKey::Tunnels | NetnsKey::Network(_) => Self::ALL,
        }
    }

    pub(crate) fn take(&mut self, bytes: usize) -> Result<(), NetlinkError> {
        self.0 = self.0.checked_sub(bytes).ok_or_else(NetlinkError::too_many_entries)?;
        Ok(())
    }
}

/// A synchronous netlink socket with a read budget.
pub(crate) struct BlockingSocket {
    socket: Socket,
    sequence: u32,
    budget: ReadBudget,
    buffer: Vec<u8>,
}

impl BlockingSocket {
    /// Opens a socket in the namespace of the calling thread, for links, addresses, routes and neighbours.
    pub(crate) fn open_here(budget: ReadBudget) -> io::Result<Self> {
        Self::open_for(NETLINK_ROUTE, budget)
    }

    /// Opens a socket of another protocol.
    pub(crate) fn open_for(protocol: isize, budget: ReadBudget) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        socket.bind_auto()?;
        socket.set_ext_ack(true)?;
        // Then a list has only what is asked for; kernels before 4.20 list all.
        let _ = socket.set_netlink_get_strict_chk(true);
        Ok(Self { socket, sequence: 0, budget, buffer: Vec::with_capacity(ANSWER_BYTES) })
    }

    /// Lists everything of a sort. After an error this is of no more use.
    pub(crate) fn dump<M>(&mut self, message: M) -> Result<Vec<M>, NetlinkError>
    where
        M: NetlinkSerializable + NetlinkDeserializable,
        NetlinkPayload<M>: From<M>,
    {
        self.talk(message, NLM_F_DUMP)
    }

    /// Makes a request, and returns what is answered to it.
    pub(crate) fn request<M>(&mut self, message: M) -> Result<Vec<M>, NetlinkError>
    where
        M: NetlinkSerializable + NetlinkDeserializable,
        NetlinkPayload<M>: From<M>,
    {
        self.talk(message, NLM_F_ACK)
    }

    fn talk<M>(&mut self, message: M, flags: u16) -> Result<Vec<M>, NetlinkError>
    where
        M: NetlinkSerializable + NetlinkDeserializable,
        NetlinkPayload<M>: From<M>,
    {
        let failed = |error: io::Error| NetlinkError {
            errno: error.raw_os_error().unwrap_or_default(),
            message: None,
        };
        self.sequence += 1;
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        request.header.sequence_number = self.sequence;
        request.finalize();
        let mut bytes = vec![0; request.buffer_len()];
        request.serialize(&mut bytes);
        self.socket.send(&bytes, 0).map_err(failed)?;
        let mut list = Vec::new();
        loop {
            self.buffer.clear();
            self.socket.recv(&mut self.buffer, MSG_DONTWAIT).map_err(failed)?;
            self.budget.take(self.buffer.len())?;
            let mut rest = &self.buffer[..];
            while let Some(length) = rest.first_chunk().map(|length| u32::from_ne_bytes(*length)) {
                let length = length as usize;
                let Some(one) = rest.get(..length).filter(|_| length >= HEADER_BYTES) else {
                    break;
                };
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
                // What cannot be read is none of ours.
                let Ok(answer) = NetlinkMessage::deserialize(one) else { continue };
                match answer.payload {
                    NetlinkPayload::InnerMessage(message) => list.push(message),
                    NetlinkPayload::Done(_) => return Ok(list),
                    NetlinkPayload::Error(error) if error.code.is_some() => {
                        return Err(refusal(&error));
                    }
                    NetlinkPayload::Error(_) => return Ok(list),
                    _ => {}
                }
            }
        }
    }
}

/// An answer is at most 32 KiB (`linux/netlink.h` NLMSG_GOODSIZE and what `recv(2)` is given).
const ANSWER_BYTES: usize = 64 << 10;
const HEADER_BYTES: usize = 16;
