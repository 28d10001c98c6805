//! What endpoints may lead to: nothing that is somebody's here, or they could speak for him.

use api::error::Failure;
use desired::rules::Rules;
use gossip::{ClusterState, Network, NodeFacts};
use ipnet::IpNet;

use super::check_free_in;

/// Checks ranges that a network is to reach by endpoints of its own.
///
/// # Errors
/// One is of a network of the cluster's, or has a host in it.
pub fn check<'a>(
    state: &ClusterState,
    ranges: impl IntoIterator<Item = &'a IpNet>,
) -> Result<(), Failure> {
    for range in ranges {
        check_free_in(*range, state)?;
        let is_in = |node: &&gossip::Node| {
            let mut addresses = node.facts.iter().flat_map(NodeFacts::addresses);
            addresses.any(|address| range.contains(&address.ip()))
        };
        let host = state.nodes.values().find(is_in);
        if let Some(host) = host {
            let host = state.node_name(host.id);
            let message = format!("no endpoint can lead to {range}: {host} is there");
            return Err(Failure::conflict("host_in_range", message)
                .hint("name the ranges beside it, one by one"));
        }
    }
    Ok(())
}

/// Refuses policies and routes on one network: whoever decides by connection sees half of those that go by an endpoint.
///
/// # Errors
/// It has both.
pub fn check_apart(
    state: &ClusterState,
    network: &Network,
    has_routes: bool,
    has_policies: bool,
) -> Result<(), Failure> {
    let is_guarded = || Rules::of(state, network).is_some();
    if !has_routes || !(has_policies || is_guarded()) {
        return Ok(());
    }
    let name = &network.settings.name;
    let message = format!("network {name} cannot have both policies and routes by endpoints");
    Err(Failure::conflict("policies_and_routes", message)
        .hint("a second network for what the policies are about; overlayd policy ls"))
}
