//! Decides to which peers the fast path may send.
//!
//! Its packets skip the host's firewall, IPsec and most of its routing. A peer is therefore usable
//! only while the ordinary path to it works, and would produce the same packets.

use std::collections::BTreeMap;
use std::net::IpAddr;

use desired::macs;
use fastpath::{Peer, Peers};
use gossip::{ClusterState, NodeId};
use overlay::Intent;
use overlay::kernel::{UnderlayDevice, UnderlayRoutes, underlay_routes};

use crate::cluster::tunnels::{ProbeReport, Transport};

/// The usable peers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct UsablePeers {
    pub(super) peers: Peers,
    /// The responding peers, by VTEP.
    pub(super) nodes: BTreeMap<IpAddr, NodeId>,
    /// Why a reachable peer is not usable. Only the first such peer is reported.
    pub(super) reason: Option<String>,
}

/// Finds the usable peers from the host's routing. It blocks, and must run in the host's network
/// namespace.
pub(super) fn find(state: &ClusterState, intent: &Intent, probes: &ProbeReport) -> UsablePeers {
    let nodes = responding(probes).filter_map(|id| Some((vtep(state, intent, id)?, id)));
    let is_relayed = |vtep: &IpAddr| intent.hub.iter().any(|link| link.address.contains(vtep));
    let nodes: BTreeMap<_, _> = nodes.filter(|(vtep, _)| !is_relayed(vtep)).collect();
    if nodes.is_empty() {
        return UsablePeers::default();
    }
    let vteps = Vec::from_iter(nodes.keys().copied());
    match underlay_routes(intent.underlay.address, &vteps) {
        Ok(mut host) => {
            // A peer still counts as responding for a moment after its VPN has gone down.
            host.routes.retain(|vtep, route| {
                intent.underlay.vpn_peers.get(vtep).is_none_or(|vpn| *vpn == route.device.name)
            });
            // The same holds after a failover to an untrusted link.
            if let Some(trusted) = &intent.underlay.trusted {
                let is_trusted = |source| trusted.iter().any(|range| range.contains(&source));
                host.routes.retain(|vtep, route| {
                    is_trusted(route.source)
                        && intent.underlay.trusted_routes.allows(*vtep, &route.device.name)
                });
            }
            UsablePeers { nodes, ..usable(&vteps, &host) }
        }
        Err(error) => {
            let reason = format!("cannot read this host's policy rules or IPsec policies: {error}");
            UsablePeers { peers: Peers::new(), nodes, reason: Some(reason) }
        }
    }
}

/// The peers that respond to frequent probes through plain VXLAN. Probes never take the fast path.
fn responding(probes: &ProbeReport) -> impl Iterator<Item = NodeId> {
    probes
        .active
        .iter()
        .filter(|tunnel| tunnel.transport == Transport::Vxlan)
        .map(|tunnel| tunnel.peer)
}

/// The address to which this host sends a peer's plain VXLAN.
fn vtep(state: &ClusterState, intent: &Intent, peer: NodeId) -> Option<IpAddr> {
    state.nodes.get(&peer)?.participations.iter().find_map(|id| {
        let network = intent.networks.get(&state.networks.get(id)?.body.vni)?;
        let router = network.routers.get(&macs::router(peer, *id))?;
        (!network.is_encrypted_to(router.vtep)).then_some(router.vtep)
    })
}

fn usable(vteps: &[IpAddr], host: &UnderlayRoutes) -> UsablePeers {
    let mut usable = UsablePeers::default();
    for vtep in vteps {
        match check(*vtep, host) {
            Ok(peer) => _ = usable.peers.insert(*vtep, peer),
            Err(reason) => _ = usable.reason.get_or_insert(reason),
        }
    }
    usable
}

fn check(vtep: IpAddr, host: &UnderlayRoutes) -> Result<Peer, String> {
    if host.has_ipsec {
        return Err("this host has an IPsec policy (see ip xfrm policy)".into());
    }
    if let Some((ipv6, priority)) = host.selective_rules.iter().find(|r| r.0 == vtep.is_ipv6()) {
        let command = if *ipv6 { "ip -6 rule" } else { "ip rule" };
        return Err(format!(
            "policy rule {priority} selects by more than addresses (see {command})"
        ));
    }
    let route =
        host.routes.get(&vtep).ok_or_else(|| format!("there is no plain route to {vtep}"))?;
    if !is_plain_ethernet(&route.device) {
        let name = route.device.name.escape_debug();
        return Err(format!(
            "the route to {vtep} uses {name}, which is not a plain Ethernet device"
        ));
    }
    Ok(Peer {
        device: route.device.index,
        source: route.source,
        is_bridged: route.device.is_bridged,
    })
}

fn is_plain_ethernet(device: &UnderlayDevice) -> bool {
    let is_special = matches!(device.kind.as_deref(), Some("vrf" | "tun" | "ipvlan"));
    device.is_ethernet && !device.has_master && !is_special
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use overlay::kernel::UnderlayRoute;

    use super::*;
    use crate::cluster::tunnels::{Tunnel, TunnelStatus};

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const A: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
    const B: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 3));

    fn ethernet() -> UnderlayDevice {
        let name = "eth0".into();
        UnderlayDevice {
            index: 2,
            name,
            kind: None,
            is_ethernet: true,
            has_master: false,
            is_bridged: false,
        }
    }

    /// A host that reaches `A` through Ethernet and `B` through `to_b`.
    fn host(to_b: UnderlayDevice) -> UnderlayRoutes {
        let routes = [(A, ethernet()), (B, to_b)];
        let routes = routes.map(|(to, device)| (to, UnderlayRoute { source: OWN, device }));
        UnderlayRoutes { routes: routes.into(), ..UnderlayRoutes::default() }
    }

    fn assert_usable(host: &UnderlayRoutes, expected: &[IpAddr], reason: &str) {
        let found = usable(&[A, B], host);
        let peers =
            expected.iter().map(|vtep| (*vtep, Peer { device: 2, source: OWN, is_bridged: false }));
        assert_eq!(found.peers, peers.collect::<Peers>());
        assert_eq!(found.reason.is_some(), !reason.is_empty());
        assert!(found.reason.unwrap_or_default().contains(reason));
    }

    #[test]
    fn only_an_active_vxlan_tunnel_qualifies() {
        let id = |n| NodeId::from_bytes([n; 16]);
        let tunnels = [(1, Transport::Vxlan), (2, Transport::Wireguard), (3, Transport::Vxlan)];
        let tunnels = tunnels.map(|(n, transport)| Tunnel { peer: id(n), transport });
        let probes = ProbeReport {
            tunnels: tunnels.into_iter().map(|tunnel| (tunnel, TunnelStatus::Up)).collect(),
            active: tunnels[..2].iter().copied().collect(),
            ..ProbeReport::default()
        };
        assert_eq!(Vec::from_iter(responding(&probes)), [id(1)]);
    }

    #[test]
    fn a_special_device_or_missing_route_excludes_only_its_peer() {
        assert_usable(&host(ethernet()), &[A, B], "");
        for device in [
            UnderlayDevice { is_ethernet: false, ..ethernet() },
            UnderlayDevice { has_master: true, ..ethernet() },
            UnderlayDevice { kind: Some("vrf".into()), ..ethernet() },
        ] {
            assert_usable(&host(device), &[A], "192.0.2.3 uses eth0");
        }
        let mut unrouted = host(ethernet());
        unrouted.routes.remove(&A);
        assert_usable(&unrouted, &[B], "no plain route to 192.0.2.2");
    }

    #[test]
    fn ipsec_excludes_all_peers() {
        assert_usable(&UnderlayRoutes { has_ipsec: true, ..host(ethernet()) }, &[], "IPsec");
    }

    #[test]
    fn a_selective_rule_excludes_the_peers_of_its_family() {
        let with = |ipv6| UnderlayRoutes { selective_rules: vec![(ipv6, 9)], ..host(ethernet()) };
        assert_usable(&with(false), &[], "policy rule 9");
        assert_usable(&with(true), &[A, B], "");
    }
}
