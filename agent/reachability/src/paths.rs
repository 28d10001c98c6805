//! Selects the tunnels to probe, the networks to probe them on, and how often.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use desired::macs;
use desired::test_networks::is_test_network;
use gossip::{ClusterState, Endpoint, NetworkId, NodeId, Tag};
use overlay::link_local;

use crate::detector::Interest;
use crate::tunnels::{Transport, Tunnel};

/// The networks that this host shares with a peer through one tunnel.
#[derive(Debug)]
pub(crate) struct SharedNetworks {
    /// The peer's router address on each network.
    pub(crate) routers: BTreeMap<NetworkId, Ipv6Addr>,
    pub(crate) interest: Interest,
}

/// The VNIs of this host's overlay networks, by network id.
pub fn joined_networks(
    state: &ClusterState,
    uplinks: &BTreeMap<u32, u16>,
) -> BTreeMap<NetworkId, u32> {
    let networks = state.networks.values().map(|network| (network.id, network.body.vni));
    networks.filter(|(_, vni)| uplinks.contains_key(vni)).collect()
}

/// The tunnels of the networks in `here`. A tunnel is in use if its peer has a named endpoint or a possible backend, or is an
/// egress node. Test networks are not probed: a test reports its own failures.
pub(crate) fn tunnels(
    state: &ClusterState,
    this: NodeId,
    here: &BTreeMap<NetworkId, u32>,
) -> BTreeMap<Tunnel, SharedNetworks> {
    let served: BTreeSet<NetworkId> = state
        .services
        .values()
        .flat_map(|service| service.body.networks.keys().copied())
        .filter(|network| here.contains_key(network))
        .collect();
    let is_used = |endpoint: &Endpoint| {
        let body = &endpoint.body;
        body.name.is_some() || !body.aliases.is_empty() || served.contains(&body.network)
    };
    let mut tunnels = BTreeMap::new();
    for node in state.nodes.values().filter(|node| node.id != this) {
        let shared = node.participations.iter().filter(|id| here.contains_key(id));
        let shared = shared.filter_map(|id| state.networks.get(id));
        for network in shared.filter(|network| !is_test_network(network)) {
            let tunnel = Tunnel { peer: node.id, transport: Transport::of(network) };
            let shared = tunnels
                .entry(tunnel)
                .or_insert(SharedNetworks { routers: BTreeMap::new(), interest: Interest::Idle });
            shared.routers.insert(network.id, link_local(macs::router(node.id, network.id)));
            if shared.interest == Interest::Idle
                && (network.settings.egress.contains(&node.id)
                    || state.endpoints.with(Tag::Node(network.id, node.id)).any(is_used))
            {
                shared.interest = Interest::InUse;
            }
        }
    }
    tunnels
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn hosts_with_named_endpoints_and_egress_nodes_are_probed_frequently() {
        let mut cluster = Cluster::new(4);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.endpoint(1, app, "db", "10.0.0.2");
        let nameless = cluster.endpoint(2, app, "job", "10.0.0.3");
        cluster.body(nameless).name = None;
        let egress = cluster.node(3);
        cluster.state.networks.get_mut(&app).expect("a network").settings.egress.push(egress);
        cluster.state.nodes.values_mut().for_each(|node| _ = node.participations.insert(app));
        let tunnels = tunnels(&cluster.state, cluster.node(0), &[(app, 1)].into());
        let interest =
            |n| tunnels[&Tunnel { peer: cluster.node(n), transport: Transport::Vxlan }].interest;
        assert_eq!([1, 2, 3].map(interest), [Interest::InUse, Interest::Idle, Interest::InUse]);
    }
}
