//! Learns of open TCP connections whose conntrack entries have expired, or were deleted by another
//! program.
//!
//! The kernel reports every deleted entry that no rule has muted. A socket filter drops the reports
//! of closed connections, so ordinary traffic never wakes the agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use std::{io, mem};

use libc::{
    BPF_ABS, BPF_B, BPF_IMM, BPF_IND, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_K, BPF_LD, BPF_LDX,
    BPF_MISC, BPF_RET, BPF_TAX, BPF_W, SKF_AD_NLATTR, SKF_AD_NLATTR_NEST, SKF_AD_OFF,
};
use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, TokioSocket};
use parking_lot::Mutex;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use socket2::SockFilter;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::constants::*;
use super::eviction::{connection, is_open};
use crate::kernel::netlink::netfilter::{attribute, be32};
use crate::kernel::netlink::notifications::{HEADERS_BYTES, is_usable, listen_to_others};
use crate::kernel::netns::Netns;
use crate::state::NetnsKey;

/// An open TCP connection that a namespace no longer tracks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostConnection {
    /// The client and the server, before the namespace's NAT.
    pub before_nat: [SocketAddr; 2],
    /// The client and the server, after it.
    pub after_nat: [SocketAddr; 2],
    /// The entry's mark.
    pub mark: u32,
}

impl LostConnection {
    /// Whether NAT had changed the client's port. A new entry would not get that port again.
    pub(super) fn has_changed_port(&self) -> bool {
        self.before_nat[0].port() != self.after_nat[0].port()
    }

    pub(crate) fn from_event(event: &[u8]) -> Option<Self> {
        let entry = event.get(HEADERS_BYTES..)?;
        let original = connection(attribute(entry, TUPLE_ORIGINAL)?)?;
        let reversed = connection(attribute(entry, TUPLE_REPLY)?)?;
        // Any stray ACK creates an entry, but only a connection gets a reply.
        let has_reply = attribute(entry, STATUS).and_then(be32)? & SEEN_REPLY != 0;
        (is_open(entry) && has_reply).then(|| Self {
            before_nat: [original.client, original.server],
            after_nat: [reversed.server, reversed.client],
            mark: attribute(entry, MARK).and_then(be32).unwrap_or_default(),
        })
    }
}

/// The lost connections that wait for the agent.
#[derive(Debug, Default)]
pub(crate) struct LossQueue {
    connections: Mutex<BTreeMap<NetnsKey, Vec<LostConnection>>>,
    added: Notify,
}

impl LossQueue {
    /// Waits for a loss, and empties the queue. Cancel-safe.
    pub(crate) async fn take(&self) -> BTreeMap<NetnsKey, Vec<LostConnection>> {
        self.added.notified().await;
        mem::take(&mut *self.connections.lock())
    }

    /// Queues the losses that a socket from [`subscribe`] reports, until it fails.
    pub(crate) async fn fill(&self, key: &NetnsKey, socket: &TokioSocket) {
        let (batch_size, pause) = rate_limit(key);
        let mut event = Vec::with_capacity(EVENT_BYTES);
        while is_usable(&socket.recv(&mut event).await) {
            sleep(FLUSH_TIME).await;
            let mut batch = Vec::from_iter(take_event(&mut event));
            for _ in 1..batch_size {
                if !is_usable(&socket.socket_ref().recv(&mut event, libc::MSG_DONTWAIT)) {
                    break;
                }
                batch.extend(take_event(&mut event));
            }
            self.push(key, batch);
            sleep(pause).await;
        }
    }

    pub(crate) fn push(&self, key: &NetnsKey, batch: Vec<LostConnection>) {
        let mut connections = self.connections.lock();
        let queued = connections.entry(key.clone()).or_default();
        queued.extend(batch);
        queued.truncate(capacity(key));
        self.added.notify_one();
    }
}

/// Decodes an event, and empties the buffer for the next.
fn take_event(buffer: &mut Vec<u8>) -> Option<LostConnection> {
    let lost = LostConnection::from_event(buffer);
    buffer.clear();
    lost
}

/// Opens a socket for the losses of a namespace.
pub(crate) async fn subscribe(key: &NetnsKey, ns: &Netns) -> io::Result<TokioSocket> {
    let socket = listen_to_others(ns, DESTROY_GROUP, open_connections_filter()).await?;
    // A flush reports all entries at once. The size may be denied in a container.
    let _ = set_socket_recv_buffer_size_force(socket.socket_ref(), capacity(key) * EVENT_BYTES / 2);
    Ok(socket)
}

/// Classic BPF that drops an event unless its TCP state is established or half-closed.
pub(crate) fn open_connections_filter() -> Vec<SockFilter> {
    let step = |code: u32, value: u32| SockFilter::new(code as u16, 0, 0, value);
    let reject = || step(BPF_RET | BPF_K, 0);
    let require = |test: u32, value: u8, outcome: bool| {
        let code = (BPF_JMP | test | BPF_K) as u16;
        [SockFilter::new(code, outcome.into(), (!outcome).into(), value.into()), reject()]
    };
    let mut filter = vec![step(BPF_LD | BPF_IMM, HEADERS_BYTES as u32)];
    // Each search starts at the offset in A, and replaces it with that of the attribute of type X.
    for (search, kind) in [
        (SKF_AD_NLATTR, PROTOCOL_INFO),
        (SKF_AD_NLATTR_NEST, INFO_TCP),
        (SKF_AD_NLATTR_NEST, TCP_STATE),
    ] {
        filter.push(step(BPF_LDX | BPF_IMM, kind.into()));
        filter.push(step(BPF_LD | BPF_W | BPF_ABS, (SKF_AD_OFF + search) as u32));
        filter.extend(require(BPF_JEQ, 0, false));
    }
    filter.push(step(BPF_MISC | BPF_TAX, 0));
    filter.push(step(BPF_LD | BPF_B | BPF_IND, ATTRIBUTE_HEADER_BYTES));
    filter.extend(require(BPF_JGE, TCP_ESTABLISHED, true));
    filter.extend(require(BPF_JGT, TCP_HALF_CLOSED[1], false));
    filter
}

/// The most events in a batch, and the pause after it. A container can create any number of them.
fn rate_limit(key: &NetnsKey) -> (usize, Duration) {
    match key {
        NetnsKey::Sandbox(_) => (500, Duration::from_secs(1)),
        _ => (2_000, Duration::from_millis(200)),
    }
}

/// The events that may wait, which take about 10 s to read.
fn capacity(key: &NetnsKey) -> usize {
    if matches!(key, NetnsKey::Sandbox(_)) { 5_000 } else { 100_000 }
}

/// Lets the events of one flush share a batch.
pub(crate) const FLUSH_TIME: Duration = Duration::from_millis(20);
/// The memory of one queued event, which exceeds its length. The kernel doubles a buffer's size.
pub(crate) const EVENT_BYTES: usize = 1_280;
const ATTRIBUTE_HEADER_BYTES: u32 = 4;
/// `linux/netfilter/nfnetlink.h` NFNLGRP_CONNTRACK_DESTROY
pub(crate) const DESTROY_GROUP: u32 = 3;

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::super::bypassed::{track_connections, untrack_connections};
    use super::*;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn only_open_connections_that_others_delete_reach_the_socket() {
        crate::kernel::netns::enter_new().expect("needs root to create a network namespace");
        let ns = Netns::current().expect("a namespace");
        let socket = subscribe(&NetnsKey::Host, &ns).await.expect("a socket");
        let ends = |port| [SocketAddr::from(([10, 0, 0, 1], port)), ([10, 0, 0, 2], 80).into()];
        track_connections(&ns, &[ends(9)]).expect("an entry");
        untrack_connections(&ns, &[ends(9)]).expect("an entry");
        let states = ["SYN_RECV", "LAST_ACK", "TIME_WAIT", "CLOSE", "ESTABLISHED", "CLOSE_WAIT"];
        let kinds = states.map(|state| format!("tcp --state {state}"));
        for (port, kind) in (1..).zip(["udp".to_owned()].into_iter().chain(kinds)) {
            let script = format!(
                "conntrack -I -s 10.0.0.1 -d 10.0.0.2 -p {kind} --sport {port} --dport 80 -t 99 \
                    -u SEEN_REPLY -m 7
                conntrack -F"
            );
            assert!(Command::new("sh").args(["-ec", &script]).status().expect("a shell").success());
        }
        for port in [6, 7] {
            let mut event = Vec::with_capacity(EVENT_BYTES);
            socket.socket_ref().recv(&mut event, libc::MSG_DONTWAIT).expect("an event");
            let lost = LostConnection { before_nat: ends(port), after_nat: ends(port), mark: 7 };
            assert_eq!(take_event(&mut event), Some(lost));
        }
    }
}
