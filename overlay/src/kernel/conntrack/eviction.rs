//! Deletes conntrack entries, such as those that still send flows to a removed backend.
//!
//! All entries are listed first. Each selected entry is then deleted by its original tuple, zone
//! and ID, exactly as the kernel reported them, so that no other entry matches. A delete without a
//! tuple would flush the whole namespace.
//!
//! Closed TCP connections are skipped. There can be thousands of them. Deleting one is also unsafe:
//! a client may reuse its port after the listing, and the kernel may give the new entry the same
//! ID.
//!
//! The kernel has one table for all namespaces and walks all of it for each dump. So one dump
//! covers both address families, and a namespace without entries is not dumped.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::constants::*;
use super::reset::{Connection, NatConnection};
use crate::kernel::Kernel;
use crate::kernel::error::NetlinkError;
use crate::kernel::netlink::client::errno;
use crate::kernel::netlink::netfilter::{Attributes, Message, Netfilter, attribute, be32};
use crate::kernel::netns::NetnsError;
use crate::kernel::nftables::writer::close;
pub use crate::observed::Flow;
use crate::state::NetnsKey;

/// Why conntrack entries could not be changed. Earlier changes remain in effect.
#[derive(Debug, thiserror::Error)]
pub enum FlowsError {
    /// There is no such namespace.
    #[error("cannot open namespace {ns}")]
    Open {
        /// The namespace.
        ns: NetnsKey,
        /// The cause.
        source: NetnsError,
    },
    /// The namespace cannot be entered.
    #[error("cannot enter the namespace")]
    Enter(#[from] io::Error),
    /// The kernel refused a request.
    #[error("the kernel rejected a conntrack request")]
    Netlink(#[from] NetlinkError),
}

impl Kernel {
    /// Deletes the conntrack entries of a namespace that `ends` selects, and returns their number.
    ///
    /// All entries are listed before `ends` is first called, so any state that `ends` reads is at
    /// least as new as the entries. `ends` runs on a separate thread inside the namespace. A flow
    /// that starts meanwhile may be missed.
    ///
    /// A background task then resets both ends of the TCP connections that have lost their DNAT.
    ///
    /// # Errors
    ///
    /// The namespace cannot be entered, or the kernel rejects a request.
    pub async fn evict_flows(
        &self,
        ns: &NetnsKey,
        ends: impl FnMut(&Flow) -> bool + Send + 'static,
    ) -> Result<usize, FlowsError> {
        self.evict_flows_then(ns, ends, std::future::ready(())).await
    }

    /// As [`evict_flows`](Self::evict_flows), and awaits `before_resets` after the deletions.
    ///
    /// # Errors
    ///
    /// As `evict_flows`.
    pub async fn evict_flows_then(
        &self,
        ns: &NetnsKey,
        ends: impl FnMut(&Flow) -> bool + Send + 'static,
        before_resets: impl Future<Output = ()>,
    ) -> Result<usize, FlowsError> {
        if self.inner.writers.ask(ns, has_none) == Some(true) {
            return Ok(0);
        }
        let open = self.open(ns).map_err(|source| FlowsError::Open { ns: ns.clone(), source })?;
        // A large table is slow to dump, so stay off the async runtime.
        let (forgotten, waiting) = open
            .spawn(move || {
                let mut waiting = Vec::new();
                (forget(ends, &mut waiting), waiting)
            })
            .await?;
        before_resets.await;
        if !waiting.is_empty() {
            tokio::spawn(self.clone().reset(ns.clone(), waiting));
        }
        forgotten
    }
}

/// Deletes the selected entries in the calling thread's namespace. Adds the connections that need a
/// reset to `waiting`.
fn forget(
    ends: impl FnMut(&Flow) -> bool,
    waiting: &mut Vec<NatConnection>,
) -> Result<usize, FlowsError> {
    let mut socket = Netfilter::open_here()?;
    let forgotten = forget_by(&mut socket, ends, waiting);
    // Close the socket on another thread, because closing can block on a sandbox's nftables
    // transaction.
    close([socket]);
    forgotten
}

fn forget_by(
    socket: &mut Netfilter,
    mut ends: impl FnMut(&Flow) -> bool,
    waiting: &mut Vec<NatConnection>,
) -> Result<usize, FlowsError> {
    let mut forgotten = 0;
    for entry in &dump(socket)? {
        let entry = Entry::read(entry).filter(|entry| !entry.is_over && ends(&entry.flow));
        let Some(entry) = entry else { continue };
        match socket.request(&deletion(&entry)) {
            Ok(_) => {
                forgotten += 1;
                waiting.extend(entry.waiting);
            }
            // The entry has expired.
            Err(e) if e.errno == errno::ENOENT => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(forgotten)
}

/// All entries of the socket's namespace.
pub(super) fn dump(socket: &mut Netfilter) -> Result<Vec<Vec<u8>>, NetlinkError> {
    if has_none(socket) {
        return Ok(Vec::new());
    }
    socket.dump(&Message { kind: GET, flags: 0, family: ANY, body: Attributes::default() })
}

/// Whether the namespace has no entries; false if the kernel does not report a count.
fn has_none(socket: &mut Netfilter) -> bool {
    let stats = Message { kind: STATS, flags: 0, family: ANY, body: Attributes::default() };
    let answers = socket.request(&stats).unwrap_or_default();
    answers.first().and_then(|stats| be32(attribute(stats, STATS_ENTRIES)?)) == Some(0)
}

fn deletion(entry: &Entry<'_>) -> Message {
    let mut body = Attributes::default().copy_nested(TUPLE_ORIGINAL, entry.tuple);
    body = body.put(ID, entry.id);
    if let Some(zone) = entry.zone {
        body = body.put(ZONE, zone);
    }
    let family = if entry.flow.destination.is_ipv4() { IPV4 } else { IPV6 };
    Message { kind: DELETE, flags: 0, family, body }
}

/// An entry as listed.
struct Entry<'a> {
    /// The original tuple's attributes; never empty.
    tuple: &'a [u8],
    id: &'a [u8],
    /// The conntrack zone, if it applies to both directions. Otherwise it is part of the tuple.
    zone: Option<&'a [u8]>,
    /// A connection that both sides have closed, or one has reset.
    is_over: bool,
    /// The connection, if it has DNAT and its client may be waiting for data.
    waiting: Option<NatConnection>,
    flow: Flow,
}

impl<'a> Entry<'a> {
    fn read(entry: &'a [u8]) -> Option<Self> {
        let tuple = attribute(entry, TUPLE_ORIGINAL)?;
        let protocol = attribute(tuple, TUPLE_PROTOCOL)?;
        let reply = attribute(entry, TUPLE_REPLY)?;
        let status = attribute(entry, STATUS).and_then(be32).unwrap_or_default();
        let flow = Flow {
            destination: address(tuple, IP4_DESTINATION, IP6_DESTINATION)?,
            reply_address: address(reply, IP4_SOURCE, IP6_SOURCE)?,
            protocol: *attribute(protocol, PROTOCOL_NUMBER)?.first()?,
            port: port(protocol, DESTINATION_PORT),
            reply_port: port(attribute(reply, TUPLE_PROTOCOL)?, SOURCE_PORT),
            reply_destination: connection(reply).map(|reversed| reversed.server),
            is_dnat: status & DST_NAT != 0,
            seen_reply: status & SEEN_REPLY != 0,
        };
        let id = attribute(entry, ID)?;
        let zone = attribute(entry, ZONE);
        let is_over = tcp_info(entry, TCP_STATE).is_some_and(|state| TCP_OVER.contains(&state));
        let both = connection(tuple).zip(connection(reply));
        let waiting =
            both.filter(|_| flow.is_dnat && server_may_send(entry)).map(|(before, reversed)| {
                let after = Connection { client: reversed.server, server: reversed.client };
                NatConnection { before, after }
            });
        Some(Self { tuple, id, zone, is_over, waiting, flow })
    }
}

/// Whether the server's half of a TCP connection is open. Otherwise the client has all its data,
/// and a reset could discard the unread part.
fn server_may_send(entry: &[u8]) -> bool {
    let state = tcp_info(entry, TCP_STATE).unwrap_or_default();
    let flags = tcp_info(entry, TCP_CLIENT_FLAGS).unwrap_or_default();
    state == TCP_ESTABLISHED || TCP_HALF_CLOSED.contains(&state) && flags & SENT_FIRST_FIN != 0
}

/// Whether the entry is of a TCP connection that is established or half-closed.
pub(super) fn is_open(entry: &[u8]) -> bool {
    let state = tcp_info(entry, TCP_STATE).unwrap_or_default();
    state == TCP_ESTABLISHED || TCP_HALF_CLOSED.contains(&state)
}

pub(super) fn tcp_info(entry: &[u8], kind: u16) -> Option<u8> {
    let tcp = attribute(attribute(entry, PROTOCOL_INFO)?, INFO_TCP)?;
    attribute(tcp, kind)?.first().copied()
}

pub(super) fn connection(tuple: &[u8]) -> Option<Connection> {
    let protocol = attribute(tuple, TUPLE_PROTOCOL)?;
    let end = |v4, v6, kind| Some(SocketAddr::new(address(tuple, v4, v6)?, port(protocol, kind)?));
    Some(Connection {
        client: end(IP4_SOURCE, IP6_SOURCE, SOURCE_PORT)?,
        server: end(IP4_DESTINATION, IP6_DESTINATION, DESTINATION_PORT)?,
    })
}

fn port(protocol: &[u8], kind: u16) -> Option<u16> {
    attribute(protocol, kind)?.try_into().ok().map(u16::from_be_bytes)
}

fn address(tuple: &[u8], v4: u16, v6: u16) -> Option<IpAddr> {
    let ip = attribute(tuple, TUPLE_IP)?;
    if let Some(address) = attribute(ip, v4) {
        return Some(Ipv4Addr::from(<[u8; 4]>::try_from(address).ok()?).into());
    }
    Some(Ipv6Addr::from(<[u8; 16]>::try_from(attribute(ip, v6)?).ok()?).into())
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::process::Command;
    use std::thread;

    use proptest::prelude::*;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn empty_conntrack_table_is_detected() {
        let run = |program: &str, words: &str| {
            let mut command = Command::new(program);
            let status = command.args(words.split(' ')).status().expect("it is installed");
            assert!(status.success(), "{program} {words}");
        };
        let is_empty = thread::spawn(move || {
            crate::kernel::netns::enter_new().expect("needs root to create a network namespace");
            let mut socket = Netfilter::open_here().expect("a socket");
            let before = has_none(&mut socket);
            run("ip", "link set lo up");
            // Conntrack is inactive until a rule uses it.
            run(
                "nft",
                "table inet t { chain c { type filter hook output priority 0; ct state new accept; }; }",
            );
            let client = UdpSocket::bind("127.0.0.1:0").expect("bound");
            client.send_to(b"x", client.local_addr().expect("bound")).expect("sent");
            (before, has_none(&mut socket))
        });
        assert_eq!(is_empty.join().expect("no panic"), (true, false));
    }

    #[test]
    fn a_deletion_always_has_a_tuple() {
        let no_tuple = Attributes::default().put(ID, &[0, 0, 0, 1]);
        assert!(Entry::read(no_tuple.bytes()).is_none());
        let ip = |kind| Attributes::default().put(kind, &[10, 0, 0, 1]);
        let protocol = Attributes::default().put(PROTOCOL_NUMBER, &[6]);
        let protocol = protocol.put(SOURCE_PORT, &[31, 144]).put(DESTINATION_PORT, &[0, 80]);
        let tuple =
            |kind| Attributes::default().nest(TUPLE_IP, &ip(kind)).nest(TUPLE_PROTOCOL, &protocol);
        let entry = Attributes::default()
            .nest(TUPLE_ORIGINAL, &tuple(IP4_DESTINATION))
            .nest(TUPLE_REPLY, &tuple(IP4_SOURCE))
            .put(ID, &[0, 0, 0, 1])
            .put(STATUS, &[0, 0, 0, 0x20])
            .put(ZONE, &[0, 7]);
        let in_state = |state| {
            let tcp = Attributes::default().put(TCP_STATE, &[state]);
            let info = Attributes::default().nest(INFO_TCP, &tcp);
            entry.clone().nest(PROTOCOL_INFO, &info)
        };
        assert!(Entry::read(in_state(7).bytes()).expect("in TIME_WAIT").is_over);
        assert!(!Entry::read(in_state(3).bytes()).expect("established").is_over);
        assert_eq!(
            [1, 3, 5].map(|state| server_may_send(in_state(state).bytes())),
            [false, true, false]
        );
        let read = Entry::read(entry.bytes()).expect("a flow");
        assert_eq!((read.flow.protocol, read.flow.port, read.is_over), (6, Some(80), false));
        assert_eq!(read.flow.reply_port, Some(8080));
        assert_eq!((read.flow.is_dnat, read.flow.seen_reply), (true, false));
        let body = deletion(&read).body;
        let copied = attribute(body.bytes(), TUPLE_ORIGINAL);
        assert_eq!(copied, Some(tuple(IP4_DESTINATION).bytes()));
        assert_eq!(attribute(body.bytes(), ZONE), Some(&[0, 7][..]));
    }

    proptest! {
        #[test]
        fn no_entry_makes_it_panic(entry in prop::collection::vec(any::<u8>(), 0..200)) {
            Entry::read(&entry);
        }
    }
}
