//! The nodes and backends that this host cannot reach at the moment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use gossip::service::{External, HealthGate, Service};
use gossip::{Endpoint, EndpointId, NetworkId, NodeId};
use types::Diff;

/// The number of peers that a host probes at the full rate. A host with more peers prefers those
/// that it exchanges traffic with.
pub const PROBE_BUDGET: usize = 16;

/// This host's reachability observations. Affected backends get no new connections from here, and
/// DNS omits them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unreachable {
    /// Peers that are unreachable on every network: neither their agent nor any tunnel responds.
    pub nodes: BTreeSet<NodeId>,
    /// Other peers, each with the networks on which it is unreachable, for example because one
    /// tunnel port is blocked.
    pub networks: BTreeMap<NodeId, BTreeSet<NetworkId>>,
    /// Those entries of `networks` that only await a new tunnel's first reply. Peers whose agent is
    /// down or unknown have none.
    pub unproven: BTreeSet<(NodeId, NetworkId)>,
    /// When the tunnel to a peer on a network failed its probes. Peers that are avoided only
    /// because of SWIM or a flap penalty are not listed.
    pub down_since: BTreeMap<(NodeId, NetworkId), Instant>,
    /// Peers whose WireGuard tunnel has failed recently. A host behind NAT reaches them through the
    /// hub, until it tries the direct path again.
    pub detours: BTreeSet<NodeId>,
    /// The hubs whose link does not respond. It is empty unless the cluster has two.
    pub hubs: BTreeSet<NodeId>,
    /// Peers whose agent is down. Their containers may run, but their standbys cannot start.
    pub agents: BTreeSet<NodeId>,
    /// Endpoints that have exited on hosts whose agent is down and cannot remove their records.
    pub ended: BTreeSet<EndpointId>,
    /// The resolved addresses of each external backend, with the error of the last probe if it
    /// failed.
    pub outside: BTreeMap<External, BTreeMap<IpAddr, Option<String>>>,
}

impl Unreachable {
    /// The addresses of a service's external backends, each with its probe error, if any.
    pub fn outside<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = (&'a External, IpAddr, Option<&'a str>)> {
        let unchecked = service.body.spec.health == HealthGate::Disabled;
        service.external().flat_map(move |external| {
            let addresses = self.outside.get(external).into_iter().flatten();
            addresses.map(move |(address, wrong)| {
                (external, *address, wrong.as_deref().filter(|_| !unchecked))
            })
        })
    }

    /// Whether a peer is unreachable on a network.
    pub fn has_node(&self, node: NodeId, network: NetworkId) -> bool {
        self.nodes.contains(&node)
            || self.networks.get(&node).is_some_and(|networks| networks.contains(&network))
    }

    /// The peers whose reachability differs in `current`. A peer may be listed twice.
    pub(crate) fn changed_nodes<'a>(
        &'a self,
        current: &'a Self,
    ) -> impl Iterator<Item = &'a NodeId> {
        let on_networks = self.networks.changed(&current.networks).map(|(id, _)| id);
        self.nodes.symmetric_difference(&current.nodes).chain(on_networks)
    }

    /// Whether an endpoint is unreachable or has exited.
    pub fn has(&self, endpoint: &Endpoint) -> bool {
        self.has_node(endpoint.node, endpoint.body.network)
            || self.ended.contains(&endpoint.body.id)
    }
}
