//! Classifies netlink notifications, and recognises those that overlayd's own steps caused.
//!
//! A notification about a link or an FDB entry has the new value, but does not say which process
//! made the change. It is ignored if that value is the last one that overlayd wrote. A link has too
//! many attributes for this comparison, and passes through several states while it is created, so a
//! changed link is read again instead.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use types::MacAddr;

use super::rulesets::{TableOwner, concerns};
use crate::kernel::netlink::decode;
use crate::kernel::netlink::encode::ROUTE_PROTOCOL;
use crate::kernel::netlink::netfilter::{attribute, text_of};
use crate::kernel::netlink::notifications::PORT_ID;
use crate::names::{LINK_GROUP, may_be_ours, port_mac};
use crate::state::NetnsKey;

/// What a netlink notification means for the observed state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Notification {
    /// It concerns no managed object.
    Nothing,
    /// Only the link with this name may have changed.
    Link(String),
    /// An object now has this value.
    Fact(Subject, Value),
    /// Anything in the namespace may have changed.
    Change,
}

/// Something that one step sets. Devices are named by their index.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Subject {
    Link(String),
    /// An entry in the bridge's table.
    Fdb(u32, MacAddr),
    /// An entry in a VXLAN device's own table.
    Vtep(u32, MacAddr),
    Neighbour(u32, IpAddr),
}

/// The value of a [`Subject`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Gone,
    There,
    Address(IpAddr),
    Mac(MacAddr),
}

/// The values that recent steps wrote. A hash table is one block, which goes back to the kernel
/// when it is freed. A tree's nodes would leave holes between the records that arrive meanwhile.
#[derive(Debug, Default)]
pub(crate) struct ExpectedNotifications(BTreeMap<NetnsKey, HashMap<Subject, (Value, Instant)>>);

impl ExpectedNotifications {
    /// Records the value that a step is about to write.
    pub(crate) fn expect(&mut self, ns: NetnsKey, subject: Subject, value: Value) {
        self.0.entry(ns).or_default().insert(subject, (value, Instant::now()));
    }

    pub(crate) fn has(&self, ns: &NetnsKey, subject: &Subject, value: Value) -> bool {
        self.0
            .get(ns)
            .and_then(|written| written.get(subject))
            .is_some_and(|(ours, at)| *ours == value && at.elapsed() < EXPECTATION_TTL)
    }

    pub(crate) fn forget_old(&mut self) {
        self.0.retain(|_, written| {
            written.retain(|_, (_, at)| at.elapsed() < EXPECTATION_TTL);
            written.shrink_to(2 * written.len());
            !written.is_empty()
        });
    }
}

/// Classifies an nftables datagram, which holds all or part of one transaction.
pub(crate) fn of_rules(datagram: &[u8]) -> Notification {
    // Ignore other programs' tables, which may change many times a second.
    if concerns(datagram, TableOwner::Ours) { Notification::Change } else { Notification::Nothing }
}

/// Classifies an rtnetlink(7) message: `nlmsghdr`, then at byte 16 `ifinfomsg`, `ndmsg`,
/// `ifaddrmsg` or `rtmsg`. The kernel's automatic changes are ignored: resolved neighbours,
/// link-local addresses and their routes.
pub(crate) fn of_routing(ns: &NetnsKey, message: &[u8]) -> Notification {
    let change = |matters| Some(if matters { Notification::Change } else { Notification::Nothing });
    let kind = message.get(4..6).map(|kind| u16::from_ne_bytes([kind[0], kind[1]]));
    let notice = match kind {
        Some(libc::RTM_NEWLINK) => of_link(ns, message, false),
        Some(libc::RTM_DELLINK) => of_link(ns, message, true),
        Some(libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH) => of_neighbour(message),
        // ifa_family, ifa_scope
        Some(libc::RTM_NEWADDR | libc::RTM_DELADDR) => {
            change(!matches!(message.get(16..20), Some([INET6, _, _, libc::RT_SCOPE_LINK])))
        }
        // Report a change, because a foreign route may have replaced ours. The kernel sends no
        // deletion for the replaced route.
        Some(libc::RTM_NEWROUTE) if replaces(message) => None,
        // The kernel deletes our IPv4 reply routes without a notification when a host link goes
        // down. A new connected route shows that the link is up again, so report a change.
        Some(libc::RTM_NEWROUTE) if *ns == NetnsKey::Host && is_connected_ipv4(message) => None,
        // rtm_protocol
        Some(libc::RTM_NEWROUTE | libc::RTM_DELROUTE) => {
            change(message.get(21).is_none_or(|protocol| *protocol == ROUTE_PROTOCOL))
        }
        _ => None,
    };
    notice.unwrap_or(Notification::Change)
}

/// Checks `rtm_family`, `rtm_table` and `rtm_protocol`.
fn is_connected_ipv4(message: &[u8]) -> bool {
    let header = message.get(16..22);
    matches!(header, Some([family, _, _, _, libc::RT_TABLE_MAIN, libc::RTPROT_KERNEL]) if *family != INET6)
}

fn replaces(message: &[u8]) -> bool {
    let flags = message.get(6..8).map(|flags| u16::from_ne_bytes([flags[0], flags[1]]));
    flags.is_some_and(|flags| flags & netlink_packet_core::NLM_F_REPLACE != 0)
}

fn of_link(ns: &NetnsKey, message: &[u8], is_gone: bool) -> Option<Notification> {
    let attributes = message.get(LINK_ATTRIBUTES..)?;
    let name = text_of(attribute(attributes, libc::IFLA_IFNAME)?);
    let group = attribute(attributes, libc::IFLA_GROUP).and_then(|group| word(group, 0));
    Some(match ns {
        // Ignore foreign links: a container engine creates one per container.
        NetnsKey::Host if group != Some(LINK_GROUP) && !may_be_ours(&name) => Notification::Nothing,
        NetnsKey::Network(_) if is_gone => Notification::Fact(Subject::Link(name), Value::Gone),
        // Reread only the link if it is an endpoint's port or its flags are unchanged. Any other
        // link may have gone down, which deletes its routes without a notification.
        NetnsKey::Network(_) if port_mac(&name).is_some() || word(message, CHANGED_FLAGS)? == 0 => {
            Notification::Link(name)
        }
        _ => Notification::Change,
    })
}

fn of_neighbour(bytes: &[u8]) -> Option<Notification> {
    let (message, is_gone) = match NetlinkMessage::deserialize(bytes).ok()?.payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNeighbour(m)) => (m, false),
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelNeighbour(m)) => (m, true),
        _ => return None,
    };
    let fact = if message.header.family == AddressFamily::Bridge {
        decode::fdb(&message).map(|(index, mac, row)| match row.vtep {
            Some(vtep) => (Subject::Vtep(index, mac), Value::Address(vtep)),
            None => (Subject::Fdb(index, mac), Value::There),
        })
    } else {
        let (index, address, mac) = decode::neighbour(&message)?;
        // When a program deletes a neighbour, the kernel reports it as failed, with that program's
        // port ID.
        let matters = mac.is_some() || word(bytes, PORT_ID)? != 0;
        matters.then(|| (Subject::Neighbour(index, address), mac.map_or(Value::Gone, Value::Mac)))
    };
    let Some((subject, value)) = fact else { return Some(Notification::Nothing) };
    Some(Notification::Fact(subject, if is_gone { Value::Gone } else { value }))
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// The offset of `ifi_change`.
const CHANGED_FLAGS: usize = 28;
/// The offset of a link's attributes, after `nlmsghdr` and `ifinfomsg`.
const LINK_ATTRIBUTES: usize = 32;
/// `AF_INET6` as a header byte.
const INET6: u8 = libc::AF_INET6 as u8;
/// How long after a step its notification is recognised. A notification that arrives later causes a
/// redundant read.
const EXPECTATION_TTL: Duration = Duration::from_secs(5);
