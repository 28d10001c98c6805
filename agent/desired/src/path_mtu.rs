//! Turns the measured path MTUs into the largest packets that this host sends into each network.

use gossip::{ClusterState, Network};
use overlay::{IPV6_MIN_MTU, PathLimit};

use crate::local::{LocalNode, PathMtu};
use crate::{VXLAN, mtu, tunnels};

/// The lower bound for path MTUs. Gossip itself does not work on a path this narrow.
pub const MIN_PATH_MTU: u32 = 1200;

/// The packet size limit of the narrowest path to another host of the network. `None` if packets of
/// the network's MTU fit every path.
///
/// A path is never wider than the peer's interface, so the limit also fits the MTU of the peer's
/// endpoints.
pub(super) fn limit(
    state: &ClusterState,
    network: &Network,
    local: &LocalNode,
) -> Option<PathLimit> {
    let unmeasured = PathMtu { mtu: local.underlay_mtu, drops_fragments: false };
    let peers = state.nodes.values().filter(|node| node.id != local.id);
    let sizes = peers.filter(|node| node.participations.contains(&network.id)).map(|node| {
        let path = local.paths.peers.get(&node.id).unwrap_or(&unmeasured);
        let fits = unfragmented(network, local, path.mtu);
        // The kernel does not fragment VXLAN over IPv6.
        let may_fragment =
            !path.drops_fragments && (network.body.encrypted || local.underlay.is_ipv4());
        (fits, if may_fragment { fits.max(IPV6_MIN_MTU) } else { fits })
    });
    let (unfragmented, passing) = sizes.reduce(|a, b| (a.0.min(b.0), a.1.min(b.1)))?;
    // Without encryption, IPv4 packets must fit the path unfragmented, because the VXLAN device
    // returns an ICMP error for a longer packet that has DF set.
    let ipv4 = if network.body.encrypted { passing } else { unfragmented };
    let ipv6 = if local.paths.small_ipv6_routes { passing } else { passing.max(IPV6_MIN_MTU) };
    (unfragmented < mtu(network, local)).then_some(PathLimit { unfragmented, ipv4, ipv6 })
}

/// The largest packet of a network whose outer packet fits a path, in bytes.
pub fn unfragmented(network: &Network, local: &LocalNode, path_mtu: u32) -> u32 {
    let path_mtu = path_mtu.min(local.underlay_mtu).max(MIN_PATH_MTU);
    let ip = if local.underlay.is_ipv4() { 20 } else { 40 };
    if !network.body.encrypted {
        return path_mtu - ip - VXLAN;
    }
    let mut tunnel = path_mtu - ip - tunnels::WIREGUARD;
    if local.wireguard_in_kernel && tunnel < tunnels::mtu(local) {
        // The kernel's WireGuard pads to a multiple of 16 bytes, up to the MTU of its device.
        tunnel -= tunnel % 16;
    }
    tunnel - tunnels::VXLAN_INSIDE
}
