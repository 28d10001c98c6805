//! Selects the tunnels to probe, the networks to probe them on, and how often.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use desired::macs;
use desired::peer_paths::PlainPeers;
use desired::test_networks::is_test_network;
use gossip::{ClusterState, Endpoint, Network, NetworkId, NodeId, Tag};
use overlay::link_local;

use crate::detector::Interest;
use crate::tunnels::{Transport, Tunnel};

/// The networks that this host shares with a peer through one tunnel.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SharedNetworks {
    /// The peer's router address on each network.
    pub(crate) routers: Vec<(NetworkId, Ipv6Addr)>,
    pub(crate) interest: Interest,
}

/// The properties of one of this host's networks that determine its tunnels.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct JoinedNetwork {
    is_encrypted: bool,
    /// Test networks are not probed: a test reports its own failures.
    is_test: bool,
    /// Whether a service uses it, so that any endpoint may be a backend.
    is_served: bool,
    egress: Vec<NodeId>,
}

impl JoinedNetwork {
    /// The transport that carries the network to `peer`.
    pub(crate) fn transport(&self, plain: &PlainPeers, peer: NodeId) -> Transport {
        Transport::new(self.is_encrypted || !plain.contains(peer))
    }
}

/// The VNIs of this host's overlay networks, by network id.
pub fn joined_networks(
    state: &ClusterState,
    uplinks: &BTreeMap<u32, u16>,
) -> BTreeMap<NetworkId, u32> {
    let networks = state.vni_holders().map(|network| (network.id, network.body.vni));
    networks.filter(|(_, vni)| uplinks.contains_key(vni)).collect()
}

/// Describes the networks in `here`.
pub(crate) fn networks(
    state: &ClusterState,
    here: &BTreeMap<NetworkId, u32>,
) -> BTreeMap<NetworkId, JoinedNetwork> {
    let served = state.services.values().flat_map(|service| service.body.networks.keys());
    let served: BTreeSet<_> = served.filter(|network| here.contains_key(network)).collect();
    let describe = |network: &Network| JoinedNetwork {
        is_encrypted: network.is_encrypted(),
        is_test: is_test_network(network),
        is_served: served.contains(&network.id),
        egress: network.settings.egress.clone(),
    };
    here.keys().filter_map(|id| Some((*id, describe(state.networks.get(id)?)))).collect()
}

/// The networks that a tunnel carries, if any. The tunnel is in use if its peer has a named
/// endpoint or a possible backend.
pub(crate) fn shared_networks(
    state: &ClusterState,
    networks: &BTreeMap<NetworkId, JoinedNetwork>,
    plain: &PlainPeers,
    Tunnel { peer, transport }: Tunnel,
) -> Option<SharedNetworks> {
    let mut shared = SharedNetworks { routers: Vec::new(), interest: Interest::Idle };
    for id in &state.nodes.get(&peer)?.participations {
        let network = networks
            .get(id)
            .filter(|network| network.transport(plain, peer) == transport && !network.is_test);
        let Some(network) = network else { continue };
        let is_used = |Endpoint { body, .. }: &Endpoint| {
            network.is_served || body.name.is_some() || !body.aliases.is_empty()
        };
        shared.routers.push((*id, link_local(macs::router(peer, *id))));
        if network.egress.contains(&peer) {
            shared.interest = Interest::Egress;
        } else if shared.interest == Interest::Idle
            && state.endpoints.with(Tag::Node(*id, peer)).any(is_used)
        {
            shared.interest = Interest::InUse;
        }
    }
    (!shared.routers.is_empty()).then_some(shared)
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
        cluster.state.nodes.get_mut(&egress).expect("a member").participations.insert(app);
        let networks = networks(&cluster.state, &[(app, 1)].into());
        let interest = |n| {
            let tunnel = Tunnel { peer: cluster.node(n), transport: Transport::Vxlan };
            shared_networks(&cluster.state, &networks, &PlainPeers::All, tunnel)
                .expect("a tunnel")
                .interest
        };
        assert_eq!([1, 2, 3].map(interest), [Interest::InUse, Interest::Idle, Interest::Egress]);
    }
}
