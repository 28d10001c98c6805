//! Address and subnet pools that are nearly exhausted.

use std::collections::BTreeSet;

use api::types::Problem;
use codes::ProblemCode;
use desired::addresses::{Rings, Space, address_of, stated_vips};
use gossip::{ClusterState, Network, NodeId};
use requests::advice::Advice;

use super::problem::problem;

/// Reports one problem for each pool that is at least 90 % full.
pub(super) fn problems(state: &ClusterState, own: NodeId) -> Vec<Problem> {
    let rings = Rings::new(state);
    let mut problems = Vec::new();
    for network in state.networks.values() {
        let name = &network.settings.name;
        for space in rings.of_network(network) {
            if let Some((usage, subnet)) =
                usage(&space, addresses(state, network, &space)).zip(space.subnet)
            {
                let message = format!(
                    "network {name} uses {usage} addresses in {subnet}: when none is free, new endpoints and services fail"
                );
                let mut hint = "remove unused endpoints".to_owned();
                // A physical network has its LAN's subnet.
                if !network.body.is_physical() {
                    let replace = Advice::for_network(state, network).replace_network(name);
                    hint += &format!(
                        "; or, while addresses are still free, move to a larger subnet: {replace}"
                    );
                }
                problems.push(
                    problem(ProblemCode::PoolFull, message, &hint)
                        .subject(format!("network/{name}")),
                );
            }
        }
    }
    if let Some(usage) =
        rings.space(state.pool().ring).and_then(|space| usage(&space, space.used(state, own)))
    {
        let message = format!(
            "networks use {usage} subnets in the pool {}: when none is free, new networks need --subnet",
            state.pool().net
        );
        problems.push(problem(
            ProblemCode::PoolFull,
            message,
            "remove unused networks, or choose another pool with overlayd cluster set pool=CIDR",
        ));
    }
    problems
}

/// The indices that endpoints and services on all nodes use or reserve.
fn addresses(state: &ClusterState, network: &Network, space: &Space) -> BTreeSet<u128> {
    let endpoints =
        state.endpoints.on(network.id).filter_map(|endpoint| address_of(endpoint, space.id));
    let vips = stated_vips(state, network.id).map(|(_, vip)| vip);
    let used = endpoints.chain(vips).filter_map(|address| space.index(address));
    used.chain(space.static_addresses(state)).collect()
}

/// Describes the usage, such as `12 of 13`. Returns `None` unless the pool is nearly full.
fn usage(space: &Space, used: BTreeSet<u128>) -> Option<String> {
    let is_allocatable =
        |index: &&u128| space.range.contains(**index) && !space.unallocatable.contains(index);
    let used = used.iter().filter(is_allocatable).count() as u128;
    let capacity = space.capacity();
    (used > 0 && used >= capacity - capacity / 10).then(|| format!("{used} of {capacity}"))
}

#[cfg(test)]
mod tests;
