//! The hubs, and each member's address on the WireGuard link to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use types::{Hash, NodeId};

use super::ClusterState;
use crate::body::Family;
use crate::members::Member;

/// The managers that relay traffic between the members that have no direct path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hub {
    /// One or two managers, in order of preference.
    pub nodes: Vec<NodeId>,
    /// The UDP port of the link, on every member.
    pub port: u16,
    /// The *relay address* of each member, the hubs included.
    pub addresses: BTreeMap<NodeId, IpAddr>,
}

impl Hub {
    /// The hubs that the settings name; `None` unless one of them is a manager.
    ///
    /// A relay address is a hash of the node's ID, so it needs no record and cannot be claimed.
    /// If two members have the same hash, the one that was admitted later takes the next free address.
    pub fn derive(state: &ClusterState) -> Option<Self> {
        let port = state.settings.hub?.port;
        let nodes: Vec<_> = state.settings.hubs().filter(|node| state.is_manager(*node)).collect();
        if nodes.is_empty() {
            return None;
        }
        let members: BTreeSet<_> =
            state.nodes.values().map(|member| (member.admitted, member.id)).collect();
        let network = state.relay_subnet().network();
        let mut taken = BTreeSet::new();
        let mut addresses = BTreeMap::new();
        for (_, id) in members.into_iter().take(SLOTS.into()) {
            let [high, low, ..] = *Hash::of(&[ADDRESS_DOMAIN, id.as_bytes()]).as_bytes();
            let first = u16::from_be_bytes([high, low]) % SLOTS;
            let slot = (first..SLOTS).chain(0..first).find(|slot| taken.insert(*slot))?;
            addresses.insert(id, offset(network, slot + 1));
        }
        Some(Self { nodes, port, addresses })
    }

    /// Whether `node` is one of the hubs.
    pub fn includes(&self, node: NodeId) -> bool {
        self.nodes.contains(&node)
    }

    /// The hub that relays: the first that is not `down`, or else the first.
    pub fn active(&self, down: &BTreeSet<NodeId>) -> NodeId {
        self.nodes.iter().copied().find(|node| !down.contains(node)).unwrap_or(self.nodes[0])
    }

    /// The hub whose link connects two members. A hub has a link of its own to every member.
    pub fn between(&self, pair: [NodeId; 2], down: &BTreeSet<NodeId>) -> NodeId {
        let end = self.nodes.iter().copied().find(|node| pair.contains(node));
        end.unwrap_or_else(|| self.active(down))
    }
}

impl ClusterState {
    /// The subnet of the relay addresses. It is link-local, or part of the subnet `ffff` of the
    /// cluster's /48, so it overlaps no site's private range.
    pub fn relay_subnet(&self) -> IpNet {
        match self.genesis.underlay {
            Family::V4 => Ipv4Net::new_assert(SUBNET_V4, 32 - HOST_BITS).into(),
            Family::V6 => {
                let first = u128::from(self.genesis.ula.network()) | SUBNET_V6;
                Ipv6Net::new_assert(first.into(), 128 - HOST_BITS).into()
            }
        }
    }

    /// The relay address and gossip port of a member, once it has announced its link to the hub.
    pub fn relay_address(&self, node: NodeId) -> Option<SocketAddr> {
        let address = *self.hub.as_ref()?.addresses.get(&node)?;
        let link = self.nodes.get(&node)?.facts.as_ref()?.hub_link?;
        Some(SocketAddr::new(address, link.gossip_port))
    }

    /// Whether `address` is the relay address of `node`.
    pub fn is_relay_address(&self, node: NodeId, address: IpAddr) -> bool {
        self.hub.as_ref().is_some_and(|hub| hub.addresses.get(&node) == Some(&address))
    }

    /// Whether this node's tunnels to `node` pass through the hub.
    pub fn is_relayed(&self, node: NodeId, member: &Member) -> bool {
        member.address.is_some_and(|address| self.is_relay_address(node, address))
    }

    /// Whether `address` is in the relay subnet although it is no current address of `node`.
    pub fn is_former_relay_address(&self, node: NodeId, address: IpAddr) -> bool {
        let facts = self.nodes.get(&node).and_then(|node| node.facts.as_ref());
        self.relay_subnet().contains(&address)
            && !self.is_relay_address(node, address)
            && facts.is_none_or(|facts| facts.addresses().all(|at| at.ip() != address))
    }
}

fn offset(network: IpAddr, by: u16) -> IpAddr {
    match network {
        IpAddr::V4(network) => Ipv4Addr::from(u32::from(network) + u32::from(by)).into(),
        IpAddr::V6(network) => Ipv6Addr::from(u128::from(network) + u128::from(by)).into(),
    }
}

const HOST_BITS: u8 = 14;
/// The number of addresses, without the subnet's first and last.
const SLOTS: u16 = (1 << HOST_BITS) - 2;
const SUBNET_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 64, 0);
/// `ffff:4000::`, between the addresses of uplinks and those inside encrypted tunnels.
const SUBNET_V6: u128 = 0xffff_4000 << 48;
const ADDRESS_DOMAIN: &[u8] = b"ovl-relay1";
