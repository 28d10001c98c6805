//! Looks up the host interfaces that physical networks use as parents.

use std::collections::BTreeMap;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use words::MacAddr;

use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::decode;
use crate::sharing::Parent;
use crate::state::{Link, LinkKind};

/// The current state of a host interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostLink {
    /// Its identity as the parent of other links.
    pub parent: Parent,
    /// Its MAC, if it has one.
    pub mac: Option<MacAddr>,
    /// Whether it is up.
    pub up: bool,
    /// Its MTU in bytes, which is the maximum for links stacked on it.
    pub mtu: u32,
    /// Whether it is a bridge, which can have ports.
    pub is_bridge: bool,
}

/// Looks up interfaces by name in the calling thread's namespace. Missing ones are omitted.
pub fn host_links<'a>(names: impl IntoIterator<Item = &'a str>) -> BTreeMap<String, HostLink> {
    let Ok(mut lists) = BlockingSocket::open_here(ReadBudget::ALL) else { return BTreeMap::new() };
    let mut link = |name: &str| {
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        let answers = lists.request(RouteNetlinkMessage::GetLink(message)).ok()?;
        let raw = answers.iter().find_map(|answer| match answer {
            RouteNetlinkMessage::NewLink(message) => Some(decode::link(message)),
            _ => None,
        })?;
        // what shares a link that shares one shares that
        let below = match &raw.link.kind {
            LinkKind::Shared { parent, .. } => parent.below,
            _ => raw.index,
        };
        let parent = Parent { index: raw.index, below, name: name.to_owned() };
        let Link { kind, mac, mtu, up, .. } = raw.link;
        let is_bridge = kind == LinkKind::Bridge;
        Some((name.to_owned(), HostLink { parent, mac, up, mtu: mtu?, is_bridge }))
    };
    names.into_iter().filter_map(&mut link).collect()
}
