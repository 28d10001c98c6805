//! Drains this node's backends before its host shuts down.
//!
//! The drain is written to the endpoints' own health records, so it needs no manager and does not
//! touch a node drain. Nothing has to undo it, because no endpoint outlives a boot.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use desired::Unreachable;
use desired::ports::held;
use gossip::net::unix_ms;
use gossip::service::PublishMode;
use gossip::{Body as _, ClusterState, Endpoint, NodeId};
use requests::names::full_name;

use super::drain::drained;
use crate::cluster::joined::Joined;

/// Drains the backends that other hosts can replace, in one write, and returns their names.
///
/// # Errors
/// The write fails.
pub(crate) async fn drain(
    joined: &Joined,
    unreachable: &Unreachable,
) -> Result<Vec<String>, Failure> {
    // Health checks rewrite the same records.
    let _writing = joined.locks.health.lock().await;
    let state = joined.state();
    let endpoints = replaceable(&state, joined.id, unreachable);
    let drafts: Vec<_> =
        endpoints.iter().map(|one| drained(&state, one, true, unix_ms()).draft()).collect();
    if !drafts.is_empty() {
        joined.write_for(joined.id, drafts).await?;
    }
    Ok(endpoints.iter().map(|one| full_name(one, &state)).collect())
}

/// The backends on `node` that are not draining yet, except those that a service needs because no
/// other host serves it on their network, or because it has a host-mode port.
fn replaceable<'a>(
    state: &'a ClusterState,
    node: NodeId,
    unreachable: &Unreachable,
) -> Vec<&'a Endpoint> {
    let mut found = BTreeMap::new();
    let mut needed = BTreeSet::new();
    for service in state.services.values() {
        let (local, remote): (Vec<_>, Vec<_>) =
            state.backends_of(service).into_iter().partition(|b| b.endpoint.node == node);
        let usable =
            remote.iter().filter(|b| b.ineligible.is_none() && !unreachable.has(b.endpoint));
        let served: BTreeSet<_> = usable.map(|b| b.endpoint.body.network).collect();
        let has_host_port = held(service).any(|(port, _)| port.mode == PublishMode::Host);
        for backend in local {
            let body = &backend.endpoint.body;
            if !has_host_port && served.contains(&body.network) {
                found.insert(body.id, backend.endpoint);
            } else if backend.ineligible.is_none() || backend.starting {
                needed.insert(body.id);
            }
        }
    }
    found.retain(|id, _| !needed.contains(id) && !state.is_draining(*id));
    found.into_values().collect()
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;
    use gossip::service::{PublishedPort, Selector};

    use super::*;

    #[test]
    fn a_backend_of_a_host_mode_port_is_not_drained() {
        let mut cluster = Cluster::new(2);
        let network = cluster.network(0, "front", "10.1.0.0/24");
        cluster.endpoint(0, network, "near", "10.1.0.5");
        cluster.endpoint(1, network, "far", "10.1.0.6");
        let id = cluster.service(0, network, "web", "10.1.0.100");
        let spec = &mut cluster.state.services.get_mut(&id).expect("just added").body.spec;
        spec.select = vec![Selector::name("near"), Selector::name("far")];
        for (mode, count) in [(PublishMode::Ingress, 1), (PublishMode::Host, 0)] {
            cluster.publish(id, vec![PublishedPort { mode, ..PublishedPort::new(80, 80) }]);
            let chosen = replaceable(&cluster.state, cluster.node(0), &Unreachable::default());
            assert_eq!(chosen.len(), count, "{mode:?}");
        }
    }

    #[test]
    fn a_backend_is_drained_only_if_another_host_serves_all_its_services() {
        let mut cluster = Cluster::new(2);
        let network = cluster.network(0, "front", "10.1.0.0/24");
        let web = cluster.endpoint(0, network, "web", "10.1.0.5");
        cluster.endpoint(0, network, "both", "10.1.0.6");
        cluster.endpoint(0, network, "db", "10.1.0.7");
        cluster.endpoint(0, network, "client", "10.1.0.8");
        cluster.endpoint(1, network, "far", "10.1.0.9");
        for (name, vip, backends) in
            [("spread", "10.1.0.100", "web both far"), ("local", "10.1.0.101", "both db")]
        {
            let id = cluster.service(0, network, name, vip);
            let spec = &mut cluster.state.services.get_mut(&id).expect("just added").body.spec;
            spec.select = backends.split(' ').map(Selector::name).collect();
        }
        let (here, there) = (cluster.node(0), cluster.node(1));
        let chosen = |state: &ClusterState, unreachable: &Unreachable| -> Vec<_> {
            replaceable(state, here, unreachable).iter().map(|one| one.body.id).collect()
        };
        assert_eq!(chosen(&cluster.state, &Unreachable::default()), [web]);

        let down = Unreachable { nodes: [there].into(), ..Unreachable::default() };
        assert!(chosen(&cluster.state, &down).is_empty());
        cluster.state.drained.insert(there);
        assert!(chosen(&cluster.state, &Unreachable::default()).is_empty());
    }
}
