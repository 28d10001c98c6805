//! Problems with networks: conflicts, overlaps and parent interfaces.

use api::types::Problem;
use codes::ProblemCode;
use desired::local::LocalNode;
use desired::test_networks::is_test_network;
use gossip::ClusterState;

use super::problem::problem;
use crate::networks::overlap::Overlap;

/// Reports physical networks that got the same subnet during a partition, and parent interfaces
/// that are down.
pub(super) fn problems(state: &ClusterState, local: &LocalNode) -> Vec<Problem> {
    let mut problems = Vec::new();
    for network in state.networks.values().filter(|network| network.body.is_physical()) {
        let (name, id) = (&network.settings.name, network.id.short());
        if let Some(first) = desired::older_overlapping_network(state, network) {
            let first = format!("{} ({})", first.settings.name, first.id.short());
            let message = format!(
                "networks {name} ({id}) and {first} have the same subnet: an address may be in use on both"
            );
            let hint = format!("detach the endpoints on {name}, then run overlayd network rm {id}");
            problems.push(
                problem(ProblemCode::SubnetShared, message, &hint)
                    .subject(format!("network/{name}")),
            );
        }
        let has_endpoints = state.endpoints.on(network.id).any(|e| e.node == local.id);
        let link = desired::parent(state, network, local).ok().flatten();
        if let Some(link) = link.filter(|link| has_endpoints && !link.up) {
            let parent = &link.parent.name;
            problems.push(problem(
                ProblemCode::ParentDown,
                format!("{parent} is down; it is the parent interface of this host's endpoints on network {name}"),
                &format!("ip link set {parent} up"),
            ).subject(format!("network/{name}")));
        }
    }
    problems
}

/// Reports networks that lost their name to another, or that were removed while in use.
pub(super) fn conflict_problems(problems: &mut Vec<Problem>, state: &ClusterState) {
    for network in state.networks.values().filter(|network| !is_test_network(network)) {
        let name = &network.settings.name;
        if network.conflict.is_some() {
            problems.push(problem(
                ProblemCode::NetworkConflicted,
                format!(
                    "another network holds the name {name}; network {} can be used only by its id",
                    network.id.short()
                ),
                "overlayd network ls, then overlayd network rm ID",
            ).subject(format!("network/{name}")));
        }
        if network.removing {
            problems.push(
                problem(
                    ProblemCode::NetworkRemoving,
                    format!("network {name} was removed while endpoints or services were on it"),
                    &format!("overlayd network inspect {}", network.id.short()),
                )
                .subject(format!("network/{name}")),
            );
        }
    }
}

/// Reports a network that hides underlay addresses.
pub(super) fn overlap_problem(overlap: &Overlap) -> Problem {
    let Overlap { network: name, subnet, hidden } = overlap;
    let message = format!(
        "network {name} ({subnet}) overlaps {hidden}: its hosts and endpoints cannot reach those addresses"
    );
    let hint = format!(
        "recreate it with another subnet: overlayd network rm {name}, then overlayd network create {name} --subnet …"
    );
    problem(ProblemCode::SubnetOverlaps, message, &hint).subject(format!("network/{name}"))
}
