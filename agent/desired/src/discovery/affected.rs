//! Decides whether a change of the inputs may change what a network's socket shows.

use gossip::{ClusterState, NetworkId, NodeId, Tag};
use types::Diff;

use crate::Inputs;
use crate::roster::has_same_owners;

/// Whether `network` must be computed again.
pub(super) fn is_affected(before: &Inputs, current: &Inputs, network: NetworkId) -> bool {
    let old = &before.state;
    let new = &current.state;
    let services =
        || new.services.values().filter(|service| service.body.networks.contains_key(&network));
    let judged = (old.health.changed(&new.health).map(|(id, _)| id))
        .chain(before.unreachable.ended.symmetric_difference(&current.unreachable.ended));
    let mut endpoints = (old.endpoints.changed(&new.endpoints))
        .chain(judged.filter_map(|id| new.endpoints.get(id)));
    let mut changed_services =
        old.services.changed(&new.services).flat_map(|(_, both)| both).flatten();
    let has_endpoint =
        |node: &NodeId| new.endpoints.with(Tag::Node(network, *node)).next().is_some();
    // The services and networks that matter are compared separately.
    let rest = ClusterState {
        services: new.services.clone(),
        networks: new.networks.clone(),
        ..ClusterState::clone(old)
    };
    old.networks.get(&network) != new.networks.get(&network)
        || old.settings != new.settings
        || old.drained != new.drained
        || old.deployments != new.deployments
        || old.projects != new.projects
        || services().any(|service| service.body.spec.swarm.is_some())
            && (old.node_labels != new.node_labels
                || before.unreachable.nodes != current.unreachable.nodes)
        || changed_services.any(|service| service.body.networks.contains_key(&network))
        // A service's backends on other networks take part in the choice of its pinned node.
        || endpoints.any(|endpoint| {
            endpoint.body.network == network || services().any(|service| service.matches(endpoint))
        })
        || before.unreachable.changed_nodes(&current.unreachable).any(has_endpoint)
        || !has_same_owners(&rest, new)
}
