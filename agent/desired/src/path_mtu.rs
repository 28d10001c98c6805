//! Turns the measured path MTUs into the largest packets that this host sends into each network.

use gossip::Network;
use overlay::{IPV6_MIN_MTU, PathLimit};

use crate::local::{LocalNode, PathMtu};
use crate::{Inputs, VXLAN, mtu, tunnels};

/// The lower bound for path MTUs. Gossip itself does not work on a path this narrow.
pub const MIN_PATH_MTU: u32 = 1200;

/// The packet size limit of the narrowest path to another host of the network. `None` if packets of
/// the network's MTU fit every path.
///
/// A path is never wider than the peer's interface, so the limit also fits the MTU of the peer's
/// endpoints.
pub(super) fn limit(inputs: &Inputs, network: &Network) -> Option<PathLimit> {
    let Inputs { state, plain, local, .. } = inputs;
    let unmeasured = PathMtu { mtu: local.underlay_mtu, drops_fragments: false };
    let peers = state.nodes.values().filter(|node| node.id != local.id);
    let sizes = peers.filter(|node| node.participations.contains(&network.id)).map(|node| {
        let path = local.paths.peers.get(&node.id).unwrap_or(&unmeasured);
        let is_encrypted = plain.encrypts(network, node.id);
        let fits = unfragmented(local, path.mtu, is_encrypted);
        // The kernel does not fragment VXLAN over IPv6.
        let may_fragment = !path.drops_fragments && (is_encrypted || local.underlay.is_ipv4());
        let passing = if may_fragment { fits.max(IPV6_MIN_MTU) } else { fits };
        // Without encryption, IPv4 packets must fit the path unfragmented, because the VXLAN device
        // returns an ICMP error for a longer packet that has DF set.
        let ipv4 = if is_encrypted { passing } else { fits };
        let ipv6 = if local.paths.small_ipv6_routes { passing } else { passing.max(IPV6_MIN_MTU) };
        PathLimit { unfragmented: fits, ipv4, ipv6 }
    });
    let narrowest = sizes.reduce(|a, b| PathLimit {
        unfragmented: a.unfragmented.min(b.unfragmented),
        ipv4: a.ipv4.min(b.ipv4),
        ipv6: a.ipv6.min(b.ipv6),
    });
    narrowest.filter(|limit| limit.unfragmented < mtu(state, network, local))
}

/// The largest packet of a network whose outer packet fits a path, in bytes.
pub fn unfragmented(local: &LocalNode, path_mtu: u32, is_encrypted: bool) -> u32 {
    let path_mtu = path_mtu.min(local.underlay_mtu).max(MIN_PATH_MTU);
    let ip = if local.underlay.is_ipv4() { 20 } else { 40 };
    if !is_encrypted {
        return path_mtu - ip - VXLAN;
    }
    let mut tunnel = path_mtu - ip - tunnels::WIREGUARD;
    if local.wireguard_in_kernel && tunnel < tunnels::mtu(local) {
        // The kernel's WireGuard pads to a multiple of 16 bytes, up to the MTU of its device.
        tunnel -= tunnel % 16;
    }
    tunnel - tunnels::VXLAN_INSIDE
}
