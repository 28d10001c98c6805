//! Looks up the host interfaces that physical networks use as parents.

use std::collections::BTreeMap;

use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::lookup;
pub use crate::observed::HostLink;
use crate::sharing::Parent;
use crate::state::{Link, LinkKind};

/// Looks up interfaces by name in the calling thread's namespace. Missing ones are omitted.
pub fn host_links<'a>(names: impl IntoIterator<Item = &'a str>) -> BTreeMap<String, HostLink> {
    let Ok(mut lists) = BlockingSocket::open_here(ReadBudget::ALL) else { return BTreeMap::new() };
    let mut link = |name: &str| {
        let raw = lookup::link_named(&mut lists, name).ok()??;
        // A link created on a macvlan or ipvlan is attached to that link's parent.
        let below = match &raw.link.kind {
            LinkKind::Shared { parent, .. } => parent.lowest_index,
            _ => raw.index,
        };
        let parent = Parent { index: raw.index, lowest_index: below, name: name.to_owned() };
        let Link { kind, mac, mtu, up, .. } = raw.link;
        let is_bridge = kind == LinkKind::Bridge;
        Some((name.to_owned(), HostLink { parent, mac, up, mtu: mtu?, is_bridge }))
    };
    names.into_iter().filter_map(&mut link).collect()
}
