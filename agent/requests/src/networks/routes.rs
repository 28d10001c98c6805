//! Validates routes through endpoints. A routed range may not contain a cluster network or a node,
//! because the routing endpoint could then spoof their addresses.

use api::error::Failure;
use codes::ErrorCode;
use desired::rules::Rules;
use gossip::{ClusterState, Network, NodeFacts};
use ipnet::IpNet;

use super::check_free_in;

/// Checks the ranges that a network routes through its endpoints.
///
/// # Errors
/// A range overlaps a cluster network or contains a node's address.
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
            let message = format!(
                "cannot route {range} through an endpoint: node {host} has an address in that range"
            );
            return Err(Failure::conflict(ErrorCode::HostInRange, message)
                .hint("list smaller ranges that exclude the node's address"));
        }
    }
    Ok(())
}

/// Rejects policies and routes on the same network: the stateful filter would see only one
/// direction of a routed connection.
///
/// # Errors
/// The network has both policies and routes.
pub fn check_policy_conflict(
    state: &ClusterState,
    network: &Network,
    has_routes: bool,
    has_policies: bool,
) -> Result<(), Failure> {
    let is_guarded = || Rules::for_network(state, network).is_some();
    if !has_routes || !(has_policies || is_guarded()) {
        return Ok(());
    }
    let name = &network.settings.name;
    let message = format!("network {name} cannot have both policies and routes through endpoints");
    Err(Failure::conflict(ErrorCode::PoliciesAndRoutes, message)
        .hint("use a second network for the endpoints that need policies; overlayd policy ls"))
}
