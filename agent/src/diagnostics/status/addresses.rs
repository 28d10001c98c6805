//! Addresses that containers added themselves: rejected ones, and floating addresses that several
//! endpoints have.

use api::types::Problem;
use codes::ProblemCode;
use desired::{Unreachable, floating};
use gossip::ClusterState;
use requests::names::{display_name, full_name};

use super::problem::problem;
use crate::dataplane::reconcile::AddedAddresses;

/// Reports this host's endpoints whose added addresses were removed or are blocked.
pub(super) fn rejected(state: &ClusterState, added: &AddedAddresses) -> Vec<Problem> {
    let problems = added.rejected.iter().filter_map(|(id, rejected)| {
        let name = full_name(state.endpoints.get(id)?, state);
        let addresses: Vec<_> = rejected.addresses.iter().map(ToString::to_string).collect();
        let outcome = match rejected.removed_at {
            Some(_) => "which overlayd removed",
            None => "whose traffic is dropped",
        };
        let message = format!(
            "endpoint {name} added {} to its interface, {outcome}: a container can add only addresses that its network reserves",
            addresses.join(", ")
        );
        let hint = "for a floating address (VRRP), recreate the network with --aux-address NAME=IP, and use that address; put an address that only the container needs on lo";
        Some(problem(ProblemCode::AddressRejected, message, hint).subject(format!("endpoint/{name}")))
    });
    problems.take(SHOWN).collect()
}

/// Reports floating addresses that several reachable endpoints have, which usually means that VRRP
/// peers cannot reach each other.
pub(super) fn duplicated(state: &ClusterState, unreachable: &Unreachable) -> Vec<Problem> {
    let mut problems = Vec::new();
    for network in state.networks.values() {
        for (address, mut claims) in floating::claims(state, network) {
            claims.retain(|(_, endpoint)| !unreachable.has(endpoint));
            let Some(winner) = floating::winner(claims.iter().copied(), unreachable) else {
                continue;
            };
            let Some((_, other)) =
                claims.iter().find(|(_, endpoint)| endpoint.body.id != winner.body.id)
            else {
                continue;
            };
            let name = &network.settings.name;
            let winner = display_name(winner, state);
            let other = display_name(other, state);
            let message = format!(
                "endpoints {winner} and {other} both have the floating address {address} on network {name}; its traffic goes to {winner}"
            );
            let hint = "check that the VRRP peers receive each other's advertisements: they need unicast peers or a network with --multicast, and a policy if they are isolated";
            problems.push(
                problem(ProblemCode::AddressDuplicated, message, hint)
                    .subject(format!("network/{name}")),
            );
        }
    }
    problems.truncate(SHOWN);
    problems
}

/// The most problems of each kind that are reported. A limit is needed, because containers can
/// cause these problems at will.
const SHOWN: usize = 10;
