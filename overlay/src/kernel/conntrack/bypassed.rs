//! Creates and deletes the conntrack entries of TCP connections that bypass a namespace's hooks.

use std::net::{IpAddr, SocketAddr};

use super::constants::*;
use super::eviction::FlowsError;
use crate::kernel::error::NetlinkError;
use crate::kernel::netlink::netfilter::{Attributes, CREATE, Message, Netfilter};
use crate::kernel::netns::Netns;
use crate::kernel::nftables::writer::close;

/// The kernel's default for established connections, 5 days.
pub(super) const TCP_TIMEOUT_S: u32 = 432_000;
/// The kernel's default for UDP flows with replies.
const UDP_TIMEOUT_S: u32 = 120;

/// Tracks each `[client, server]` as an established connection.
///
/// An existing entry is updated. One that a segment has just created has seen no reply, so the
/// rules would take each further segment for the first of a new connection.
///
/// # Errors
/// The namespace cannot be entered, or the kernel rejects an entry.
pub fn track_connections(ns: &Netns, connections: &[[SocketAddr; 2]]) -> Result<(), FlowsError> {
    for_each(ns, connections, track)
}

/// Deletes the entry of each `[client, server]`, if it has one.
///
/// # Errors
/// The namespace cannot be entered, or the kernel rejects a request.
pub fn untrack_connections(ns: &Netns, connections: &[[SocketAddr; 2]]) -> Result<(), FlowsError> {
    for_each(ns, connections, |socket, ends| delete(socket, &deletion(TCP, ends)))
}

fn for_each(
    ns: &Netns,
    connections: &[[SocketAddr; 2]],
    change: impl Fn(&mut Netfilter, [SocketAddr; 2]) -> Result<(), NetlinkError>,
) -> Result<(), FlowsError> {
    let mut socket = ns.run(Netfilter::open_here)??;
    let result = connections.iter().try_for_each(|ends| change(&mut socket, *ends));
    close([socket]);
    Ok(result?)
}

fn track(socket: &mut Netfilter, ends: [SocketAddr; 2]) -> Result<(), NetlinkError> {
    let message = Message { flags: CREATE, ..creation(TCP, ends) };
    let result = match socket.request(&message) {
        // A segment has created the entry between the kernel's lookup and its insertion.
        Err(error) if error.errno == libc::EEXIST => socket.request(&message),
        result => result,
    };
    match result {
        // The entry was deleted meanwhile, or another one has its reply tuple.
        Err(error) if ![libc::ETIME, libc::EBUSY, libc::EEXIST].contains(&error.errno) => {
            Err(error)
        }
        _ => Ok(()),
    }
}

pub(super) fn delete(socket: &mut Netfilter, remove: &Message) -> Result<(), NetlinkError> {
    match socket.request(remove) {
        Err(error) if error.errno != libc::ENOENT => Err(error),
        _ => Ok(()),
    }
}

/// Creates the entry of an established TCP connection, or of a UDP flow with replies.
pub(super) fn creation(protocol: u8, [client, server]: [SocketAddr; 2]) -> Message {
    // A full table evicts entries that are not assured. A UDP flow earns that with further packets.
    let (timeout_s, assured) =
        if protocol == TCP { (TCP_TIMEOUT_S, ASSURED) } else { (UDP_TIMEOUT_S, 0) };
    let mut body = Attributes::default()
        .nest(TUPLE_ORIGINAL, &tuple(protocol, client, server))
        .nest(TUPLE_REPLY, &tuple(protocol, server, client))
        .put(TIMEOUT, &timeout_s.to_be_bytes())
        .put(STATUS, &(SEEN_REPLY | CONFIRMED | assured).to_be_bytes());
    if protocol == TCP {
        let tcp = Attributes::default().put(TCP_STATE, &[TCP_ESTABLISHED]);
        body = body.nest(PROTOCOL_INFO, &Attributes::default().nest(INFO_TCP, &tcp));
    }
    let family = if client.is_ipv4() { IPV4 } else { IPV6 };
    Message { kind: NEW, flags: CREATE | netlink_packet_core::NLM_F_EXCL, family, body }
}

/// Names the reply direction, because the original one may be in a conntrack zone.
pub(super) fn deletion(protocol: u8, [client, server]: [SocketAddr; 2]) -> Message {
    let body = Attributes::default().nest(TUPLE_REPLY, &tuple(protocol, server, client));
    Message { kind: DELETE, flags: 0, family: if client.is_ipv4() { IPV4 } else { IPV6 }, body }
}

/// Requests the entry that [`deletion`] would delete.
pub(super) fn lookup(protocol: u8, ends: [SocketAddr; 2]) -> Message {
    Message { kind: GET, ..deletion(protocol, ends) }
}

fn tuple(protocol: u8, source: SocketAddr, destination: SocketAddr) -> Attributes {
    let put = |all: Attributes, end: SocketAddr, [v4, v6]: [u16; 2]| match end.ip() {
        IpAddr::V4(address) => all.put(v4, &address.octets()),
        IpAddr::V6(address) => all.put(v6, &address.octets()),
    };
    let addresses = put(Attributes::default(), source, [IP4_SOURCE, IP6_SOURCE]);
    let addresses = put(addresses, destination, [IP4_DESTINATION, IP6_DESTINATION]);
    let ports = Attributes::default()
        .put(PROTOCOL_NUMBER, &[protocol])
        .put(SOURCE_PORT, &source.port().to_be_bytes())
        .put(DESTINATION_PORT, &destination.port().to_be_bytes());
    Attributes::default().nest(TUPLE_IP, &addresses).nest(TUPLE_PROTOCOL, &ports)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn conntrack(arguments: &str) -> String {
        let output = Command::new("conntrack").args(arguments.split(' ')).output();
        let output = output.expect("conntrack is installed");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    #[test]
    #[ignore = "needs root"]
    fn an_entry_that_one_segment_has_created_becomes_established() {
        crate::kernel::netns::enter_new().expect("needs root to create a network namespace");
        let ns = Netns::current().expect("a namespace");
        let ends = |port| [SocketAddr::from(([10, 0, 0, 1], port)), ([10, 0, 0, 2], 80).into()];
        conntrack(
            "-I -s 10.0.0.1 -d 10.0.0.2 -p tcp --sport 1 --dport 80 --state ESTABLISHED -t 99",
        );
        conntrack(
            "-I -s 10.0.0.2 -d 10.0.0.1 -p tcp --sport 80 --dport 2 --state ESTABLISHED -t 99 -m 1",
        );
        assert_eq!(conntrack("-L").matches("UNREPLIED").count(), 2);

        track_connections(&ns, &[ends(1), ends(2), ends(3)]).expect("three entries");
        let entries = conntrack("-L");
        assert_eq!(entries.matches("ASSURED").count(), 3, "{entries}");
        assert!(!entries.contains("UNREPLIED"), "{entries}");
        // The mark says that the server's segment was the first.
        assert!(conntrack("-L -p tcp --sport 80").contains("mark=1"), "{entries}");
    }
}
