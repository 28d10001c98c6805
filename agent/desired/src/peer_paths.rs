//! Chooses how this host sends to each member. A path is plain only if the addresses at both of its
//! ends are trusted. The choice never depends on whether WireGuard works.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gossip::{ClusterState, Member, Members, Network, NodeId};
use types::is_private;

use crate::local::LocalNode;
use crate::unreachable::Unreachable;

/// The members to which this host may send plain VXLAN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PlainPeers {
    /// The cluster has no untrusted path.
    #[default]
    All,
    /// All other members get WireGuard.
    Only(BTreeSet<NodeId>),
}

impl PlainPeers {
    /// Chooses the paths of the node `own`.
    pub fn new(state: &ClusterState, own: NodeId, members: &Members) -> Self {
        if !state.has_untrusted_paths {
            return Self::All;
        }
        let own = advertised(state, own);
        let is_plain = |(id, member): &(&NodeId, &Member)| {
            // A member keeps its former address until it proves a new one, which NAT can prevent.
            is_trusted_path(member, &own, |at| state.is_trusted(at))
                && member.address.is_some_and(|at| advertised(state, **id).contains(&at))
        };
        let plain = members.0.iter().filter(is_plain);
        Self::Only(plain.map(|(id, _)| *id).collect())
    }

    /// Whether `peer` gets plain VXLAN on the networks that allow it.
    pub fn contains(&self, peer: NodeId) -> bool {
        match self {
            Self::All => true,
            Self::Only(peers) => peers.contains(&peer),
        }
    }

    /// Whether the frames of `network` travel to `peer` inside WireGuard.
    pub fn encrypts(&self, network: &Network, peer: NodeId) -> bool {
        network.is_encrypted() || !self.contains(peer)
    }

    /// The members of `state` whose path differs in `current`.
    pub fn changed<'a>(
        &'a self,
        current: &'a Self,
        state: &'a ClusterState,
    ) -> impl Iterator<Item = &'a NodeId> {
        let nodes = (self != current).then(|| state.nodes.keys()).into_iter().flatten();
        nodes.filter(|node| self.contains(**node) != current.contains(**node))
    }
}

/// Whether both ends of the path to a member are trusted, for a host that advertises `own`.
pub fn is_trusted_path(
    member: &Member,
    own: &[IpAddr],
    is_trusted: impl Fn(IpAddr) -> bool,
) -> bool {
    let Some(address) = member.address.filter(|address| is_trusted(*address)) else { return false };
    let seen_as = member.seen_as.filter(|_| member.direct == Some(address));
    if let Some(source) = seen_as.filter(|source| own.contains(source)) {
        return is_trusted(source);
    }
    // Until a handshake names the source, each address that could be it must be trusted.
    let is_similar = |source: &IpAddr| is_private(*source) == is_private(address);
    let has_similar = own.iter().any(is_similar);
    let mut candidates = own.iter().filter(|source| !has_similar || is_similar(source));
    !own.is_empty() && candidates.all(|source| is_trusted(*source))
}

/// How a host behind NAT sends WireGuard packets to a member that it can reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NatPath {
    /// To the member's own address.
    Direct,
    /// Through the hub, because the direct tunnel has failed recently.
    Detour,
}

/// The members that this host can reach, although NAT hides it from them and they know it only by
/// its relay address. They follow the source of its WireGuard packets.
pub fn through_nat(
    state: &ClusterState,
    own: NodeId,
    members: &Members,
    unreachable: &Unreachable,
) -> BTreeMap<NodeId, NatPath> {
    let Some(hub) = state.hub.as_ref().filter(|_| state.has_untrusted_paths) else {
        return BTreeMap::new();
    };
    let has_relay = |peer| {
        let via = hub.between([own, peer], &unreachable.hubs);
        !unreachable.nodes.contains(&via) && !unreachable.hubs.contains(&via)
    };
    let own = advertised(state, own);
    let is_through_nat = |(id, member): &(&NodeId, &Member)| {
        state.is_relayed(**id, member)
            && member.seen_as.is_some_and(|source| !own.contains(&source))
    };
    let path = |peer| {
        if unreachable.detours.contains(&peer) && has_relay(peer) {
            NatPath::Detour
        } else {
            NatPath::Direct
        }
    };
    members.0.iter().filter(is_through_nat).map(|(id, _)| (*id, path(*id))).collect()
}

/// Whether every host has a WireGuard port on a network.
pub fn has_encrypted_port(state: &ClusterState, network: &Network) -> bool {
    network.is_encrypted() || state.has_untrusted_paths && !network.body.is_physical()
}

/// Whether a host has a port for plain VXLAN on a network.
pub fn has_plain_port(state: &ClusterState, network: &Network, node: NodeId) -> bool {
    let has_trusted_address = || advertised(state, node).into_iter().any(|at| state.is_trusted(at));
    !network.is_encrypted() && (!state.has_untrusted_paths || has_trusted_address())
}

/// The interfaces that have an untrusted address of the underlay's IP family, and no trusted one that
/// this host advertises. A cloud's public interface often has a private address too.
pub fn untrusted_links(state: &ClusterState, local: &LocalNode) -> BTreeSet<String> {
    let mut own = advertised(state, local.id);
    own.push(local.underlay);
    own.retain(|at| state.is_trusted(*at));
    let is_underlay = |at: &&IpAddr| at.is_ipv4() == local.underlay.is_ipv4() && !at.is_loopback();
    let is_untrusted = |(_, addresses): &(&String, &BTreeSet<IpAddr>)| {
        addresses.iter().filter(is_underlay).any(|at| !state.is_trusted(*at))
            && !own.iter().any(|at| addresses.contains(at))
    };
    local.interfaces.iter().filter(is_untrusted).map(|(name, _)| name.clone()).collect()
}

/// The addresses that a member advertises.
pub fn advertised(state: &ClusterState, node: NodeId) -> Vec<IpAddr> {
    let facts = state.nodes.get(&node).and_then(|node| node.facts.as_ref());
    facts.into_iter().flat_map(|facts| facts.addresses()).map(|at| at.ip()).collect()
}

#[cfg(test)]
mod tests {
    use gossip::{MemberState, TrustedRanges};

    use super::*;
    use crate::testing::member;

    #[test]
    fn a_path_is_plain_only_if_both_of_its_ends_are_trusted() {
        let trusted: TrustedRanges = "private,203.0.113.0/24".parse().expect("a list");
        for (own, peer, seen_as, is_plain) in [
            ("10.0.0.1", "10.0.0.2", "", true),
            ("10.0.0.1", "", "", false),
            ("10.0.0.1", "192.0.2.2", "", false),
            ("192.0.2.1", "203.0.113.2", "", false),
            ("10.0.0.1 192.0.2.1", "10.0.0.2", "", true),
            ("10.0.0.1 192.0.2.1", "10.0.0.2", "192.0.2.1", false),
            ("10.0.0.1 192.0.2.1", "203.0.113.2", "", false),
            ("203.0.113.1 192.0.2.1", "203.0.113.2", "", false),
            ("203.0.113.1 192.0.2.1", "203.0.113.2", "203.0.113.1", true),
            // A member cannot claim a trusted source that this host does not have.
            ("192.0.2.1", "203.0.113.2", "203.0.113.1", false),
            ("", "10.0.0.2", "", false),
        ] {
            let own: Vec<_> = own.split(' ').filter_map(|at| at.parse().ok()).collect();
            let address = peer.parse().ok();
            let seen_as = seen_as.parse().ok();
            let member = Member { address, direct: address, seen_as, ..member(MemberState::Alive) };
            let found = is_trusted_path(&member, &own, |at| trusted.contains(at));
            assert_eq!(found, is_plain, "{own:?} to {peer}, seen as {seen_as:?}");
        }
    }
}
