//! Local containers that can bypass their `allow_to`, that stay blocked until it is known, or that
//! have resolved too many addresses.

use api::error::harmless;
use api::text::some_of;
use api::types::Problem;
use codes::ProblemCode;
use gossip::net::unix_ms;
use gossip::{ClusterState, Endpoint};
use overlay::kernel::current_netns::other_exits;
use requests::names::{full_display_name, full_name};

use super::problem::problem;
use crate::host::netns;
use crate::state::Agent;

pub(super) async fn problems(agent: &Agent, state: &ClusterState) -> Vec<Problem> {
    let local = agent.local.state();
    let mut problems = Vec::new();
    let target = agent.dataplane.reconcile.targets().borrow().clone();
    let Some(target) = target else { return problems };
    let restricted = &target.desired.restricted;
    let blocked = &target.desired.awaiting_identity;
    for sandbox in restricted.union(blocked) {
        let on_overlays: Vec<_> = local
            .endpoints
            .inside(sandbox)
            .filter_map(|(id, _)| state.endpoints.get(id))
            .filter(|endpoint| {
                state.networks.get(&endpoint.body.network).is_some_and(|on| !on.body.is_physical())
            })
            .collect();
        let Some(endpoint) = on_overlays.first() else { continue };
        if blocked.contains(sandbox) {
            problems.extend(unidentified(state, endpoint, unix_ms()));
        } else if let Ok(netns) = netns::open(&agent.dataplane.kernel, sandbox) {
            let known: Vec<_> =
                on_overlays.iter().flat_map(|endpoint| endpoint.body.addresses()).collect();
            if let Ok(Ok(exits)) = netns.spawn(move || other_exits(&known)).await {
                problems.extend(bypassed(state, endpoint, &exits));
            }
        }
    }
    problems
}

fn bypassed(state: &ClusterState, endpoint: &Endpoint, exits: &[String]) -> Option<Problem> {
    (!exits.is_empty()).then(|| {
        let name = full_display_name(endpoint, state);
        let exits = some_of(exits);
        let message = format!(
            "{name} can bypass its allow_to through {}: only overlay networks enforce the list",
            harmless(&exits, &[])
        );
        let hint = "disconnect the container from Docker's bridge or the physical network";
        let subject = format!("endpoint/{}", full_name(endpoint, state));
        problem(ProblemCode::AllowToBypassed, message, hint).subject(subject)
    })
}

pub(super) fn table_full(name: &str) -> Problem {
    let message = format!(
        "the table of addresses that {name} has resolved for allow_to is full: new addresses evict older ones, and large answers are shortened"
    );
    let hint = "narrow the port ranges in the list, omit the ports, or list an address range";
    problem(ProblemCode::AllowToTableFull, message, hint).subject(format!("endpoint/{name}"))
}

fn unidentified(state: &ClusterState, endpoint: &Endpoint, now_unix_ms: u64) -> Option<Problem> {
    (now_unix_ms.saturating_sub(endpoint.claimed.0.unix_ms()) >= GRACE_MS).then(|| {
        let name = full_display_name(endpoint, state);
        let message = format!("outbound traffic of {name} is blocked: Docker has not reported its name and labels, which decide its allow_to");
        let hint = "check that the agent can reach Docker's API socket, or restart the container";
        let subject = format!("endpoint/{}", full_name(endpoint, state));
        problem(ProblemCode::AllowToUnidentified, message, hint).subject(subject)
    })
}

/// How long a new container may be unidentified before that is a problem.
const GRACE_MS: u64 = 30_000;

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn a_container_that_has_just_started_is_not_reported() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "web", "10.0.0.2");
        let web = &cluster.state.endpoints[&id];
        let after = |ms| unidentified(&cluster.state, web, web.claimed.0.unix_ms() + ms).is_some();
        assert_eq!([1_000, 60_000].map(after), [false, true]);
    }
}
