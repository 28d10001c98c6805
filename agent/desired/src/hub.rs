//! This host's WireGuard link to the hubs. A hub's peers are all members, each with one address.
//! Another member's only peers are the hubs, of which the active one has the whole subnet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use gossip::{ClusterState, Hub, Node, NodeId, SealKey};
use ipnet::IpNet;
use keeper_types::{LocalTunnelConfig, Peer, Tunnels};
use overlay::{HubLink, IPV6_MIN_MTU, Wireguard, WireguardPeer};

use crate::peer_paths::NatPath;
use crate::{Inputs, tunnels};

/// The bytes that the link adds to a packet. On IPv4, 20 of them are spare, so that a relayed packet
/// also fits a line with PPPoE.
pub const OVERHEAD: u32 = 80;

/// The link, and the keeper's configuration if the keeper runs it. `None` without a hub.
pub(super) fn link(inputs: &Inputs) -> Option<(HubLink, Option<Tunnels>)> {
    let Inputs { state, local, .. } = inputs;
    let hub = state.hub.as_ref()?;
    let own = *hub.addresses.get(&local.id)?;
    let subnet = state.relay_subnet();
    let peers = peers(inputs, hub);
    let is_hub = hub.includes(local.id);
    // A hub names itself, so that none of its peers gets the whole subnet.
    let gateway = if is_hub { local.id } else { hub.active(&inputs.unreachable.hubs) };
    let is_direct = |(node, relay): &(&NodeId, &IpAddr)| {
        inputs.peers.contains_key(*node) && tunnels::endpoint(inputs, **node) != Some(**relay)
    };
    let managers = state.managers().filter_map(|manager| hub.addresses.get(&manager.id));
    let mut link = HubLink {
        address: IpNet::new_assert(own, subnet.prefix_len()),
        mtu: local.underlay_mtu.clamp(IPV6_MIN_MTU, ETHERNET_MTU - OVERHEAD),
        port: hub.port,
        wireguard: None,
        forwards: is_hub,
        managers: managers.copied().collect(),
        direct: hub.addresses.iter().filter(is_direct).map(|(_, relay)| *relay).collect(),
        detours: detoured_addresses(inputs),
    };
    if local.wireguard_in_kernel {
        let secret = local.hub_key.clamped();
        let peers = in_kernel(state, gateway, &peers);
        link.wireguard = Some(Wireguard { secret, port: hub.port, peers });
        return Some((link, None));
    }
    let own = LocalTunnelConfig {
        secret: local.hub_key.clone(),
        address: mapped(own),
        listen: SocketAddr::new(local.source(), hub.port),
        port: state.genesis.encrypted_port,
    };
    Some((
        link,
        Some(Tunnels {
            own,
            peers,
            networks: BTreeMap::new(),
            second_tunnels: BTreeMap::new(),
            hub: Some(gateway),
        }),
    ))
}

/// The underlay addresses of the members that this host reaches by a detour. An address that
/// another tunnel uses is left out, because several members can share one behind NAT.
fn detoured_addresses(inputs: &Inputs) -> BTreeSet<IpAddr> {
    let detours = inputs.through_nat.iter().filter(|(_, path)| **path == NatPath::Detour);
    let mut addresses =
        BTreeSet::from_iter(detours.filter_map(|(node, _)| inputs.direct.get(node).copied()));
    if !addresses.is_empty() {
        for in_use in inputs.peers.keys().filter_map(|node| tunnels::endpoint(inputs, *node)) {
            addresses.remove(&in_use);
        }
    }
    addresses
}

/// The peers, the oldest member first. Members initiate, so only hubs have an endpoint.
fn peers(Inputs { state, direct, local, .. }: &Inputs, hub: &Hub) -> Vec<Peer> {
    let own_key = SealKey::from_bytes(local.hub_key.0).public();
    let is_peer =
        |node: &&Node| node.id != local.id && (hub.includes(node.id) || hub.includes(local.id));
    let mut nodes: Vec<_> = state.nodes.values().filter(is_peer).collect();
    nodes.sort_by_key(|node| node.admitted);
    let peer = |node: &Node| {
        let key = Some(node.facts.as_ref()?.hub_link?.key).filter(|key| *key != own_key)?;
        let address = mapped(*hub.addresses.get(&node.id)?);
        // A hub whose agent is down proves no address, but still relays.
        let advertised = most_reachable(node.facts.as_ref()?.addresses().map(|at| at.ip()))?;
        let underlay = direct.get(&node.id).copied().unwrap_or(advertised);
        let mut endpoints = Vec::new();
        if hub.includes(node.id) {
            endpoints.push(SocketAddr::new(underlay, hub.port));
        }
        Some(Peer { id: node.id, key, address, endpoints })
    };
    nodes.into_iter().filter_map(peer).collect()
}

/// The first public address, or else the first in the shared range that Tailscale uses, or else the
/// first.
fn most_reachable(addresses: impl Iterator<Item = IpAddr>) -> Option<IpAddr> {
    addresses.min_by_key(|&address| {
        let is_private = types::is_private(address);
        let is_shared = is_private && matches!(address, IpAddr::V4(v4) if !v4.is_private());
        (is_private, !is_shared)
    })
}

fn in_kernel(
    state: &ClusterState,
    gateway: NodeId,
    peers: &[Peer],
) -> BTreeMap<overlay::PublicKey, WireguardPeer> {
    let mut by_key = BTreeMap::new();
    for Peer { id, key, address, endpoints } in peers {
        let allowed =
            if *id == gateway { state.relay_subnet() } else { address.to_canonical().into() };
        let new =
            WireguardPeer { endpoint: endpoints.first().copied(), addresses: BTreeSet::new() };
        by_key.entry(key.0).or_insert(new).addresses.insert(allowed);
    }
    by_key
}

fn mapped(address: IpAddr) -> std::net::Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}

/// The link crosses the internet, so it never has jumbo frames.
const ETHERNET_MTU: u32 = 1500;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Cluster;

    #[test]
    fn a_detour_blocks_only_an_address_that_no_direct_tunnel_uses() {
        let cluster = Cluster::new(5);
        let mut inputs = cluster.inputs(cluster.local_node());
        for (n, host, path) in [
            (1, 1, NatPath::Detour),
            (2, 2, NatPath::Direct),
            (3, 3, NatPath::Detour),
            (4, 3, NatPath::Direct),
        ] {
            let node = cluster.node(n.into());
            inputs.peers.insert(node, vec![[169, 254, 64, n].into()]);
            inputs.direct.insert(node, [203, 0, 113, host].into());
            inputs.through_nat.insert(node, path);
        }
        assert_eq!(detoured_addresses(&inputs), [[203, 0, 113, 1].into()].into());
    }

    #[test]
    fn shared_address_ranks_between_public_and_private() {
        let advertised = ["10.0.0.1", "fd00::1", "100.64.0.1", "192.0.2.1"];
        let best = |count: usize| {
            let addresses =
                advertised[..count].iter().map(|address| address.parse().expect("an address"));
            most_reachable(addresses).expect("an address").to_string()
        };
        assert_eq!([2, 3, 4].map(best), ["10.0.0.1", "100.64.0.1", "192.0.2.1"]);
    }
}
