//! Endpoints of this host that publish ports themselves. Each is as a service without a name or an address, whose only backend is itself.
//!
//! Other nodes, and the tables of sandboxes, know nothing of it: endpoints come and go more often than services, and there are more of them.

use std::collections::BTreeMap;

use gossip::{ClusterState, Endpoint, EndpointId, NetworkId};
use loadbalancer::{Affinity, Backend, EndpointMode, Service};

use super::published::Published;

/// The endpoints that publish ports themselves, by network.
pub(super) fn balanced(
    state: &ClusterState,
    published: &Published,
    counts: impl Fn(&EndpointId) -> bool,
) -> BTreeMap<NetworkId, Vec<Service>> {
    let mut balanced: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (id, network, ports) in published.endpoints() {
        let Some(endpoint) = state.endpoints.get(&id) else { continue };
        if counts(&id) {
            balanced.entry(network).or_default().push(service(state, endpoint, ports.to_vec()));
        }
    }
    balanced
}

fn service(
    state: &ClusterState,
    endpoint: &Endpoint,
    ports: Vec<loadbalancer::Published>,
) -> Service {
    let id = endpoint.body.id;
    let drained = state.is_draining(id);
    let itself = Backend {
        v4: endpoint.body.ipv4,
        v6: endpoint.body.ipv6,
        weight: 1,
        local: true,
        healthy: true,
        reachable: true,
        draining: drained || state.drained.contains(&endpoint.node),
    };
    Service {
        name: id.to_string(),
        mode: EndpointMode::DnsRoundRobin,
        affinity: Affinity::None,
        local_first: false,
        backends: BTreeMap::from([(id.to_string(), itself)]),
        ports,
    }
}
