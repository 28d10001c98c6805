//! An nfnetlink socket in one namespace, and its message format. nftables and conntrack both use
//! it.
//!
//! ```text
//! nlmsghdr (16 bytes)   length, type (subsystem << 8 | request), flags, sequence, port
//! nfgenmsg  (4 bytes)   family, version 0, resource
//! attributes            length, type, value, padding to 4 bytes; a value may be attributes again
//! ```
//!
//! The kernel does its work inside `send(2)`. All replies are ready when that returns, so no call
//! waits.

use std::io;
use std::sync::atomic::{AtomicU16, Ordering};

use libc::MSG_DONTWAIT;
use netlink_sys::constants::NETLINK_NETFILTER;
use netlink_sys::{Socket, SocketAddr};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;

use super::blocking::ReadBudget;
use super::reply::{DONE, ERROR, HEADER_BYTES, Reply, aligned, split, verdict};
pub(crate) use super::reply::{attribute, attributes, text_of};
use super::retry::retry_interrupted;
use crate::kernel::error::NetlinkError;
use crate::kernel::netns::Netns;

/// The upper 16 bits of our sockets' port IDs, which identify the sender in notifications. The
/// kernel never assigns such an ID: it uses pids and negative numbers.
pub(crate) const OUR_PORTS: u32 = 0x6f76_0000;

/// `linux/netfilter/nfnetlink.h` NFNL_MSG_BATCH_BEGIN and NFNL_MSG_BATCH_END.
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
/// NFNL_BATCH_GENID.
const BATCH_GENERATION: u16 = 1;

/// `linux/netlink.h`
const REQUEST: u16 = 1;
const ACK: u16 = 4;
const DUMP: u16 = 0x300;
pub(crate) const CREATE: u16 = 0x400;

const GENERIC_BYTES: usize = 4;
/// The receive buffer size. The kernel sends at most 32 KiB per datagram.
const ANSWER_BYTES: usize = 64 << 10;
/// Room for the errors of a batch.
const RECEIVE_BYTES: usize = 4 << 20;

/// A request without its headers.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    /// Subsystem and request.
    pub(crate) kind: u16,
    /// Flags in addition to those that every request has.
    pub(crate) flags: u16,
    /// `linux/netfilter.h` NFPROTO.
    pub(crate) family: u8,
    pub(crate) body: Attributes,
}

/// An error in a batch, with the index of the rejected message, or `None` if the whole batch was
/// rejected.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) message: Option<usize>,
    pub(crate) error: NetlinkError,
}

/// A socket in a namespace.
#[derive(Debug)]
pub(crate) struct Netfilter {
    socket: Socket,
    sequence: u32,
    budget: ReadBudget,
}

impl Netfilter {
    /// Opens a socket in a namespace.
    pub(crate) async fn open(ns: &Netns) -> io::Result<Self> {
        ns.spawn(Self::open_here).await?
    }

    /// Opens a socket in the namespace of the calling thread.
    pub(crate) fn open_here() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        static OPENED: AtomicU16 = AtomicU16::new(0);
        let port = OUR_PORTS | u32::from(OPENED.fetch_add(1, Ordering::Relaxed));
        if socket.bind(&SocketAddr::new(port, 0)).is_err() {
            // Fall back to a port ID from the kernel. The notification filter will not recognise
            // it, which causes redundant reads.
            socket.bind_auto()?;
        }
        socket.set_ext_ack(true)?;
        socket.set_cap_ack(true)?;
        // This may be denied in a container. The default size works, but holds fewer errors.
        let _ = set_socket_recv_buffer_size_force(&socket, RECEIVE_BYTES);
        Ok(Self { socket, sequence: 0, budget: ReadBudget::ALL })
    }

    /// Sets the budget for further reads. The socket is unusable after a dump has exceeded it.
    pub(crate) fn allow(&mut self, budget: ReadBudget) {
        self.budget = budget;
    }

    /// Sends a request and returns the attributes of each reply.
    pub(crate) fn request(&mut self, message: &Message) -> Result<Vec<Vec<u8>>, NetlinkError> {
        Ok(self.exchange(message, ACK)?.list)
    }

    /// Dumps a list, and retries if it is interrupted. Returns the attributes of each entry.
    pub(crate) fn dump(&mut self, message: &Message) -> Result<Vec<Vec<u8>>, NetlinkError> {
        retry_interrupted(|| self.dump_once(message))
    }

    /// Like [`dump`](Self::dump), but an interruption is an error.
    pub(crate) fn dump_once(&mut self, message: &Message) -> Result<Vec<Vec<u8>>, NetlinkError> {
        let Answers { list, interrupted } = self.exchange(message, DUMP)?;
        if interrupted { Err(NetlinkError::interrupted()) } else { Ok(list) }
    }

    /// Like [`dump`](Self::dump), but ignores `NLM_F_DUMP_INTR`. The caller must establish that the
    /// list did not change.
    pub(crate) fn dump_unchecked(
        &mut self,
        message: &Message,
    ) -> Result<Vec<Vec<u8>>, NetlinkError> {
        Ok(self.exchange(message, DUMP)?.list)
    }

    /// Sends one subsystem's requests as an atomic transaction. If `generation` is given and is no
    /// longer current, the transaction fails with `ERESTART`.
    pub(crate) fn batch(
        &mut self,
        subsystem: u8,
        messages: &[Message],
        generation: Option<u32>,
    ) -> Result<(), Vec<Refusal>> {
        let whole = |error| vec![Refusal { message: None, error }];
        let Some(last) = messages.len().checked_sub(1) else { return Ok(()) };
        let bound = |kind, body| Message { kind, flags: 0, family: 0, body };
        let held = Attributes::default();
        let held = match generation {
            Some(generation) => held.put(BATCH_GENERATION, &generation.to_be_bytes()),
            None => held,
        };
        let mut bytes = Vec::new();
        let resource = u16::from(subsystem);
        self.write(&mut bytes, &bound(BATCH_BEGIN, held), 0, resource);
        let first = self.sequence + 1;
        for (n, message) in messages.iter().enumerate() {
            self.write(&mut bytes, message, if n == last { ACK } else { 0 }, 0);
        }
        self.write(&mut bytes, &bound(BATCH_END, Attributes::default()), 0, resource);
        self.socket.send(&bytes, 0).map_err(|e| whole(failed(&e)))?;

        let mut refusals = Vec::new();
        let mut heard = false;
        while let Some(answer) = self.receive().map_err(|e| whole(failed(&e)))? {
            for Reply { kind, flags, sequence, payload, .. } in split(&answer) {
                if kind != ERROR {
                    continue;
                }
                let place = sequence.checked_sub(first).map(|n| n as usize);
                let message = place.filter(|n| *n <= last);
                match verdict(payload, flags) {
                    None => heard |= message == Some(last),
                    Some(error) => refusals.push(Refusal { message, error }),
                }
            }
        }
        match (refusals.is_empty(), heard) {
            (true, true) => Ok(()),
            (true, false) => Err(whole(NetlinkError { errno: 0, message: None })),
            (false, _) => Err(refusals),
        }
    }

    /// Joins a multicast group. Send no requests afterwards, because they discard notifications.
    pub(crate) fn subscribe(&mut self, group: u32) -> io::Result<()> {
        self.socket.add_membership(group)
    }

    /// Passes the family and attributes of each waiting notification of one type to `each`. Returns
    /// `false` if some were lost or exceeded the budget.
    pub(crate) fn read_notifications(
        &mut self,
        kind: u16,
        mut each: impl FnMut(u8, &[u8]),
    ) -> bool {
        let mut has_all = true;
        loop {
            match self.receive() {
                Ok(Some(datagram)) if self.budget.take(datagram.len()).is_ok() => {
                    for reply in split(&datagram).filter(|reply| reply.kind == kind) {
                        if let [family, _, _, _, body @ ..] = reply.payload {
                            each(*family, body);
                        }
                    }
                }
                Ok(None) => return has_all,
                Err(e) if has_all && e.raw_os_error() == Some(libc::ENOBUFS) => has_all = false,
                _ => return false,
            }
        }
    }

    /// Appends a message; returns its sequence number.
    fn write(&mut self, out: &mut Vec<u8>, message: &Message, flags: u16, resource: u16) -> u32 {
        // Sequence numbers must increase within a batch, so the counter restarts long before it
        // overflows.
        self.sequence = if self.sequence > u32::MAX / 2 { 1 } else { self.sequence + 1 };
        let length = HEADER_BYTES + GENERIC_BYTES + message.body.0.len();
        out.extend((length as u32).to_ne_bytes());
        out.extend(message.kind.to_ne_bytes());
        out.extend((message.flags | flags | REQUEST).to_ne_bytes());
        out.extend(self.sequence.to_ne_bytes());
        out.extend([0; 4]);
        out.extend([message.family, 0]);
        out.extend(resource.to_be_bytes());
        out.extend(&message.body.0);
        self.sequence
    }

    fn exchange(&mut self, message: &Message, flags: u16) -> Result<Answers, NetlinkError> {
        let mut bytes = Vec::new();
        let sequence = self.write(&mut bytes, message, flags, 0);
        self.socket.send(&bytes, 0).map_err(|e| failed(&e))?;
        let mut answers = Answers::default();
        while let Some(answer) = self.receive().map_err(|e| failed(&e))? {
            self.budget.take(answer.len())?;
            // Unread replies to earlier requests are skipped.
            for reply in split(&answer).filter(|reply| reply.sequence == sequence) {
                answers.interrupted |= reply.is_interrupted();
                match reply.kind {
                    ERROR => return verdict(reply.payload, reply.flags).map_or(Ok(answers), Err),
                    DONE => return reply.dump_result().map(|()| answers),
                    _ => answers
                        .list
                        .push(reply.payload.get(GENERIC_BYTES..).unwrap_or_default().to_vec()),
                }
            }
        }
        Err(NetlinkError { errno: 0, message: None })
    }

    fn receive(&self) -> io::Result<Option<Vec<u8>>> {
        let mut buffer = Vec::with_capacity(ANSWER_BYTES);
        match self.socket.recv(&mut buffer, MSG_DONTWAIT) {
            Ok(_) => Ok(Some(buffer)),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(e) => Err(e),
        }
    }
}

/// The replies to one request.
#[derive(Default)]
struct Answers {
    list: Vec<Vec<u8>>,
    /// Whether any of them had `NLM_F_DUMP_INTR`.
    interrupted: bool,
}

fn failed(error: &io::Error) -> NetlinkError {
    NetlinkError { errno: error.raw_os_error().unwrap_or_default(), message: None }
}

/// Attributes that are being written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    /// Appends an attribute. A value above 65,531 bytes is truncated, and the kernel rejects it.
    /// Real values are far shorter.
    pub(crate) fn put(mut self, kind: u16, value: &[u8]) -> Self {
        let value = &value[..value.len().min(usize::from(u16::MAX) - 4)];
        self.0.extend((value.len() as u16 + 4).to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(aligned(self.0.len()), 0);
        self
    }

    /// Appends a NUL-terminated string.
    pub(crate) fn text(self, kind: u16, value: &str) -> Self {
        self.put(kind, &[value.as_bytes(), &[0]].concat())
    }

    /// Appends nested attributes.
    pub(crate) fn nest(self, kind: u16, inner: &Self) -> Self {
        self.put(kind | NESTED, &inner.0)
    }

    /// Appends nested attributes that are already encoded.
    pub(crate) fn copy_nested(self, kind: u16, inner: &[u8]) -> Self {
        self.put(kind | NESTED, inner)
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// `linux/netlink.h` NLA_F_NESTED.
const NESTED: u16 = 0x8000;

/// Decodes a big-endian `u32`.
pub(crate) fn be32(value: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(value.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::reply::{CAPPED, EXPLAINED};
    use super::*;

    #[test]
    fn attributes_are_read_as_they_are_written() {
        let inner = Attributes::default().text(1, "web");
        let outer = Attributes::default().put(7, &[1, 2, 3, 4, 5]).nest(2, &inner);
        let read: Vec<_> = attributes(outer.bytes()).collect();
        assert_eq!(read, [(7, &[1, 2, 3, 4, 5][..]), (2, inner.bytes())]);
        assert_eq!(attribute(inner.bytes(), 1).map(text_of), Some("web".into()));
        assert_eq!(outer.0.len(), 12 + 4 + inner.0.len());
    }

    #[test]
    fn a_refusal_says_why() {
        let mut payload = (-17_i32).to_ne_bytes().to_vec();
        payload.extend([0; 16]);
        payload.extend(Attributes::default().put(2, &[0; 4]).text(1, "no").bytes());
        let error = verdict(&payload, CAPPED | EXPLAINED).expect("an error");
        assert_eq!((error.errno, error.message.as_deref()), (17, Some("no")));
        assert_eq!(verdict(&[0; 20], CAPPED), None);
        assert_eq!(verdict(&[], EXPLAINED), None);
    }

    proptest! {
        #[test]
        fn no_bytes_make_it_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            for answer in split(&bytes) {
                verdict(answer.payload, answer.flags);
            }
            verdict(&bytes, CAPPED | EXPLAINED);
            verdict(&bytes, EXPLAINED);
            for (_, value) in attributes(&bytes) {
                let _ = (be32(value), text_of(value));
            }
        }
    }
}
