//! Creates and deletes the conntrack entries of TCP connections that bypass a namespace's hooks.

use std::net::{IpAddr, SocketAddr};

use super::constants::*;
use super::eviction::FlowsError;
use crate::kernel::netlink::netfilter::{Attributes, CREATE, Message, Netfilter};
use crate::kernel::netns::Netns;
use crate::kernel::nftables::writer::close;

/// The kernel's default for established connections, 5 days.
const TIMEOUT_S: u32 = 432_000;

/// Tracks each `[client, server]` as an established connection, unless it is tracked already.
///
/// # Errors
/// The namespace cannot be entered, or the kernel rejects an entry.
pub fn track_connections(ns: &Netns, connections: &[[SocketAddr; 2]]) -> Result<(), FlowsError> {
    send(ns, connections.iter().copied().map(creation), libc::EEXIST)
}

/// Deletes the entry of each `[client, server]`, if it has one.
///
/// # Errors
/// The namespace cannot be entered, or the kernel rejects a request.
pub fn untrack_connections(ns: &Netns, connections: &[[SocketAddr; 2]]) -> Result<(), FlowsError> {
    send(ns, connections.iter().copied().map(deletion), libc::ENOENT)
}

fn send(
    ns: &Netns,
    mut messages: impl Iterator<Item = Message>,
    harmless: i32,
) -> Result<(), FlowsError> {
    let mut socket = ns.run(Netfilter::open_here)??;
    let result = messages.try_for_each(|message| match socket.request(&message) {
        Err(error) if error.errno != harmless => Err(error.into()),
        _ => Ok(()),
    });
    close([socket]);
    result
}

fn creation([client, server]: [SocketAddr; 2]) -> Message {
    let tcp = Attributes::default().put(TCP_STATE, &[TCP_ESTABLISHED]);
    let body = Attributes::default()
        .nest(TUPLE_ORIGINAL, &tuple(client, server))
        .nest(TUPLE_REPLY, &tuple(server, client))
        .put(TIMEOUT, &TIMEOUT_S.to_be_bytes())
        .put(STATUS, &(SEEN_REPLY | CONFIRMED).to_be_bytes())
        .nest(PROTOCOL_INFO, &Attributes::default().nest(INFO_TCP, &tcp));
    let family = if client.is_ipv4() { IPV4 } else { IPV6 };
    Message { kind: NEW, flags: CREATE | netlink_packet_core::NLM_F_EXCL, family, body }
}

/// Names the reply direction, because the original one may be in a conntrack zone.
fn deletion([client, server]: [SocketAddr; 2]) -> Message {
    let body = Attributes::default().nest(TUPLE_REPLY, &tuple(server, client));
    Message { kind: DELETE, flags: 0, family: if client.is_ipv4() { IPV4 } else { IPV6 }, body }
}

fn tuple(source: SocketAddr, destination: SocketAddr) -> Attributes {
    let put = |all: Attributes, end: SocketAddr, [v4, v6]: [u16; 2]| match end.ip() {
        IpAddr::V4(address) => all.put(v4, &address.octets()),
        IpAddr::V6(address) => all.put(v6, &address.octets()),
    };
    let addresses = put(Attributes::default(), source, [IP4_SOURCE, IP6_SOURCE]);
    let addresses = put(addresses, destination, [IP4_DESTINATION, IP6_DESTINATION]);
    let ports = Attributes::default()
        .put(PROTOCOL_NUMBER, &[libc::IPPROTO_TCP as u8])
        .put(SOURCE_PORT, &source.port().to_be_bytes())
        .put(DESTINATION_PORT, &destination.port().to_be_bytes());
    Attributes::default().nest(TUPLE_IP, &addresses).nest(TUPLE_PROTOCOL, &ports)
}
