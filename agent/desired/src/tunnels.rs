//! The WireGuard configuration for the nodes that share a network with an encrypted port with this host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use gossip::{ClusterState, Hash, NodeId, SealKey};
use imbl::OrdMap;
use ipnet::Ipv6Net;
use keeper_types::{LocalTunnelConfig, Peer, Tunnels};
use overlay::{IPV6_MIN_MTU, MacAddr, NetworkIntent, Wireguard, WireguardPeer};

use super::{Inputs, UPLINK_SUBNET, VXLAN};
use crate::local::LocalNode;
use crate::peer_paths::NatPath;

/// The node behind each remote MAC on the networks with an encrypted port, by VNI.
pub(super) type EncryptedMacs = BTreeMap<u32, OrdMap<MacAddr, NodeId>>;

/// The tunnels for these networks; `None` if there are none.
pub(super) fn tunnels(
    inputs: &Inputs,
    encrypted_macs: &EncryptedMacs,
    networks: &BTreeMap<u32, NetworkIntent>,
) -> Option<Tunnels> {
    let Inputs { state, plain, local, .. } = inputs;
    if encrypted_macs.is_empty() {
        return None;
    }
    let own = SealKey::from_bytes(local.tunnel.0).public();
    let port = state.genesis.wireguard_port;
    let peer = |id: &NodeId| {
        let key = state.nodes.get(id)?.tunnel.filter(|key| *key != own)?;
        let endpoints = endpoint(inputs, *id).map(|underlay| SocketAddr::new(underlay, port));
        let endpoints = endpoints.into_iter().collect();
        Some(Peer { id: *id, key, address: address(state, *id), endpoints })
    };
    let nodes: BTreeSet<_> = encrypted_macs.values().flat_map(OrdMap::values).collect();
    let mut known: Vec<_> = nodes.into_iter().filter_map(peer).collect();
    // Sort by admission time, so that the older member comes first if two claim the same key.
    known.sort_by_key(|peer| state.nodes.get(&peer.id).map(|node| node.admitted));
    let place: BTreeMap<_, _> = known.iter().enumerate().map(|(at, peer)| (peer.id, at)).collect();
    let behind = |(mac, node): (&MacAddr, &NodeId)| Some((*mac, *place.get(node)?));
    let plain_places = || place.iter().filter(|(id, _)| plain.contains(**id)).map(|(_, at)| *at);
    let second_tunnel = |(vni, network): (&u32, &NetworkIntent)| {
        let unflooded =
            if network.has_both_ports() { plain_places().collect() } else { Vec::new() };
        network.second_tunnel.map(|_| (*vni, unflooded))
    };
    Some(Tunnels {
        second_tunnels: networks.iter().filter_map(second_tunnel).collect(),
        own: LocalTunnelConfig {
            secret: local.tunnel.clone(),
            address: address(state, local.id),
            listen: SocketAddr::new(local.source(), port),
            port: state.genesis.encrypted_port,
        },
        networks: encrypted_macs
            .iter()
            .map(|(vni, macs)| (*vni, macs.iter().filter_map(behind).collect()))
            .collect(),
        peers: known,
        hub: None,
    })
}

/// The underlay address to which WireGuard sends for `node`. A node behind NAT has none unless there
/// is a hub, and initiates the tunnel itself.
pub(super) fn endpoint(inputs: &Inputs, node: NodeId) -> Option<IpAddr> {
    let in_use = inputs.peers.get(&node).and_then(|addresses| addresses.first());
    let in_use = in_use.filter(|_| inputs.through_nat.get(&node) != Some(&NatPath::Direct));
    in_use.or(inputs.direct.get(&node)).copied()
}

/// Converts the configuration for the kernel's WireGuard.
pub(super) fn in_kernel(inputs: &Inputs, tunnels: &Tunnels) -> overlay::Tunnels {
    let mut peers: BTreeMap<_, WireguardPeer> = BTreeMap::new();
    for Peer { key, address, endpoints, .. } in &tunnels.peers {
        let endpoint = endpoints.first().copied();
        let peer = WireguardPeer { endpoint, addresses: BTreeSet::new() };
        // Nodes that claim the same key share one peer entry, with the first node's endpoint.
        peers.entry(key.0).or_insert(peer).addresses.insert(IpAddr::V6(*address).into());
    }
    let LocalTunnelConfig { secret, address, listen, .. } = &tunnels.own;
    let plain_peer = |peer: &Peer| {
        let vtep = *inputs.peers.get(&peer.id)?.first()?;
        inputs.plain.contains(peer.id).then_some((vtep, peer.address.into()))
    };
    overlay::Tunnels {
        plain_peers: tunnels.peers.iter().filter_map(plain_peer).collect(),
        wireguard: Wireguard { secret: secret.clamped(), port: listen.port(), peers },
        address: Ipv6Net::new_assert(*address, PREFIX_LEN),
        mtu: mtu(&inputs.local),
    }
}

/// The MTU inside the tunnels, in bytes: the underlay MTU minus the tunnel overhead, but at least
/// enough for a network with IPv6's minimum MTU.
pub(super) fn mtu(local: &LocalNode) -> u32 {
    let ip = if local.underlay.is_ipv4() { 20 } else { 40 };
    local.underlay_mtu.saturating_sub(ip + WIREGUARD).max(IPV6_MIN_MTU + VXLAN_INSIDE)
}

/// The subnet inside the tunnels. It is the upper half of the /64 whose lower half is used for
/// uplinks.
pub(super) fn subnet(state: &ClusterState) -> Ipv6Net {
    let first = u128::from(state.genesis.ula.network()) | UPLINK_SUBNET | 1 << 63;
    Ipv6Net::new_assert(first.into(), PREFIX_LEN)
}

/// A node's address inside the tunnels.
pub(super) fn address(state: &ClusterState, node: NodeId) -> Ipv6Addr {
    let hash = u128::from_be_bytes(Hash::of(&[ADDRESS_DOMAIN, node.as_bytes()]).truncated());
    Ipv6Addr::from(u128::from(subnet(state).network()) | hash >> PREFIX_LEN)
}

/// WireGuard's overhead after the IP header, in bytes: UDP header 8, WireGuard header 16,
/// authentication tag 16 (protocol paper, section 5.4.6).
pub(super) const WIREGUARD: u32 = 40;
/// The overhead of VXLAN over IPv6 inside a tunnel, in bytes.
pub(super) const VXLAN_INSIDE: u32 = 40 + VXLAN;
const PREFIX_LEN: u8 = 65;
const ADDRESS_DOMAIN: &[u8] = b"ovl-tunnel1";
