//! Problems with networks: conflicts, overlaps and parent interfaces.

use std::collections::BTreeSet;

use api::types::Problem;
use codes::ProblemCode;
use desired::addresses::families;
use desired::local::LocalNode;
use desired::test_networks::is_test_network;
use gossip::{ClusterState, NetworkId};
use requests::advice::Advice;

use super::problem::problem;
use crate::networks::overlap::Overlap;

/// Reports networks that got the same VNI or subnet after a restore or during a partition, and
/// parent interfaces that are down.
pub(super) fn problems(state: &ClusterState, local: &LocalNode) -> Vec<Problem> {
    let mut problems = Vec::new();
    let overlapping = overlapping(state);
    for network in state.networks.values().filter(|network| !is_test_network(network)) {
        let name = &network.settings.name;
        let id = network.id.short();
        if let Some((message, hint)) = requests::networks::vni_conflict(network, state) {
            problems.push(
                problem(ProblemCode::VniShared, message, &hint).subject(format!("network/{name}")),
            );
        } else if overlapping.contains(&network.id)
            && let Some(first) = desired::older_overlapping_network(state, network)
        {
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
        if !network.body.is_physical() {
            continue;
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

/// The networks whose subnet overlaps another's. Sorting avoids a comparison of all pairs.
fn overlapping(state: &ClusterState) -> BTreeSet<NetworkId> {
    let networks = state.networks.values();
    let subnets = networks
        .flat_map(|network| families(network).map(move |(_, net)| (net.trunc(), network.id)));
    let mut subnets = subnets.collect::<BTreeSet<_>>().into_iter().peekable();
    let mut found = BTreeSet::new();
    while let Some((outer, id)) = subnets.next() {
        while let Some((_, other)) = subnets.next_if(|(inner, _)| outer.contains(inner)) {
            found.extend([id, other]);
        }
    }
    found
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
pub(super) fn overlap_problem(state: &ClusterState, overlap: &Overlap) -> Problem {
    let Overlap { network: name, subnet, hidden } = overlap;
    let message = format!(
        "network {name} ({subnet}) overlaps {hidden}: its hosts and endpoints cannot reach those addresses"
    );
    let advice = match state.network_named(name) {
        Some(network) => Advice::for_network(state, network),
        None => Advice::new(state, ""),
    };
    let hint = advice.replace_network(name);
    problem(ProblemCode::SubnetOverlaps, message, &hint).subject(format!("network/{name}"))
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn the_newer_of_two_overlay_networks_with_one_subnet_is_reported() {
        let mut cluster = Cluster::new(1);
        cluster.network(0, "live", "10.0.0.0/24");
        cluster.network(0, "fresh", "10.0.0.0/24");
        let found = problems(&cluster.state, &cluster.local_node());
        let found: Vec<_> = found
            .iter()
            .map(|problem| (problem.code.as_str(), problem.subject.as_deref()))
            .collect();
        assert_eq!(found, [("subnet_shared", Some("network/fresh"))]);
    }

    #[test]
    fn equal_and_nested_subnets_overlap() {
        let mut cluster = Cluster::new(1);
        let subnets = ["10.0.0.0/24", "10.0.5.0/24", "10.0.0.0/16", "10.2.0.0/24", "10.2.0.0/24"];
        let ids = subnets.map(|subnet| cluster.network(0, "app", subnet));
        cluster.network(0, "apart", "10.1.0.0/24");
        assert_eq!(overlapping(&cluster.state), BTreeSet::from(ids));
    }
}
