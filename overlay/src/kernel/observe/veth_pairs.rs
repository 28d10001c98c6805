//! Matches the two ends of each veth pair across the observed namespaces.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use types::MacAddr;

use crate::kernel::netlink::decode::RawLink;
use crate::names::{HANDOFF, UPLINK, bridge_port_of, handoff_name, port_name, uplink_name};
use crate::state::{Link, LinkKind, NetnsKey, NodeState};

/// Links by namespace.
pub(crate) type RawLinks = BTreeMap<NetnsKey, Vec<RawLink>>;

/// Finds the peer of each veth: the two ends refer to each other's index. Indexes repeat across
/// namespaces, so the names must match too, unless the peer is the desired one. For a peer that was
/// not read, the previous state is used.
pub(crate) fn join_pairs(
    state: &mut NodeState,
    links: &RawLinks,
    desired: &NodeState,
    unread: &NodeState,
) {
    let mut by_pair: BTreeMap<(u32, u32), BTreeSet<(NetnsKey, String)>> = BTreeMap::new();
    for (ns, raw) in links {
        for link in raw {
            if let Some(other) = link.other {
                let end = (ns.clone(), link.name.clone());
                by_pair.entry((link.index, other)).or_default().insert(end);
            }
        }
    }
    let far_ends = OnceCell::new();
    for (ns, raw) in links {
        for link in raw {
            let wanted = desired.link(ns, &link.name).and_then(Link::far_end);
            // Try the desired peer first, and search all links only if it does not match.
            let is_there = |(far, name): &&(NetnsKey, String)| {
                let back = unread.link(far, name).and_then(Link::far_end);
                back.is_some_and(|(of, called)| of == ns && *called == link.name)
            };
            let unseen = match wanted.filter(is_there) {
                Some((far, name)) => Some((far, name)),
                None => far_ends.get_or_init(|| ends(unread)).get(&(ns, &link.name)).copied(),
            };
            let ends = link.other.and_then(|other| by_pair.get(&(other, link.index)));
            let nobody = BTreeSet::new();
            let Some(ends) = ends.or(unseen.as_ref().map(|_| &nobody)) else { continue };
            let by_name = || {
                ends.iter().find(|(other, name)| {
                    let end = state.link(other, name);
                    has_matching_names(ns, link, other, name, end.and_then(|l| l.mac))
                })
            };
            let seen = wanted.filter(|wanted| ends.contains(*wanted)).cloned();
            let unseen = unseen.map(|(ns, name)| (ns.clone(), name.clone()));
            let found = seen.or(unseen).or_else(|| by_name().cloned());
            let seen = state.namespaces.get_mut(ns).map(Arc::make_mut);
            let seen = seen.and_then(|ns| ns.links.get_mut(&link.name));
            if let Some(LinkKind::Veth { peer }) = seen.map(|l| &mut l.kind) {
                *peer = found;
            }
        }
    }
}

/// Maps the peer of each veth in `state` to that veth. Both are given as (namespace, name).
fn ends(state: &NodeState) -> BTreeMap<(&NetnsKey, &String), (&NetnsKey, &String)> {
    let links = state.namespaces.iter().flat_map(|(ns, seen)| {
        seen.links.iter().filter_map(move |(name, link)| {
            let (far, far_name) = link.far_end()?;
            Some(((far, far_name), (ns, name)))
        })
    });
    links.collect()
}

/// Whether one of two ends is named after the other.
fn has_matching_names(
    ns: &NetnsKey,
    link: &RawLink,
    other: &NetnsKey,
    name: &str,
    mac: Option<MacAddr>,
) -> bool {
    match (ns, other) {
        (NetnsKey::Network(_), NetnsKey::Sandbox(_)) => {
            mac.map(port_name).as_ref() == Some(&link.name)
        }
        (NetnsKey::Sandbox(_), NetnsKey::Network(_)) => {
            link.link.mac.map(port_name).as_deref() == Some(name)
        }
        (NetnsKey::Host, NetnsKey::Sandbox(_)) => {
            mac.is_some() && bridge_port_of(&link.name) == mac
        }
        (NetnsKey::Sandbox(_), NetnsKey::Host) => {
            link.link.mac.is_some() && bridge_port_of(name) == link.link.mac
        }
        (NetnsKey::Network(vni), NetnsKey::Host) => {
            link.name == UPLINK && name == uplink_name(*vni)
                || link.name == HANDOFF && name == handoff_name(*vni)
        }
        (NetnsKey::Host, NetnsKey::Network(vni)) => {
            name == UPLINK && link.name == uplink_name(*vni)
                || name == HANDOFF && link.name == handoff_name(*vni)
        }
        _ => false,
    }
}
