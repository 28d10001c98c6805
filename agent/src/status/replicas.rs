//! Single-replica services that have more than one backend, each with its own data.

use api::types::Problem;
use codes::ProblemCode;
use desired::Unreachable;
use gossip::ClusterState;
use gossip::service::Ineligibility;
use requests::names::full_name;

use super::problem::problem;

/// One for each such service.
pub(super) fn problems(state: &ClusterState, unreachable: &Unreachable) -> Vec<Problem> {
    let mut problems = Vec::new();
    for service in state.services.values().filter(|service| service.body.spec.one_replica) {
        let backends = state.backends_of(service);
        let second = backends.iter().find_map(|backend| match backend.ineligible {
            Some(Ineligibility::Second { home, first }) => Some((home, first, backend.endpoint)),
            _ => None,
        });
        let Some((home, first, second)) = second else { continue };
        let on = |endpoint: &gossip::Endpoint| {
            format!("{} on {}", full_name(endpoint, state), state.node_name(endpoint.node))
        };
        let (name, node) = (service.name(), state.node_name(second.node));
        let again = match state.drained.contains(&home.id) {
            true => format!("overlayd node drain --undo {}", state.node_name(home.id)),
            false => "start it there again".to_owned(),
        };
        let (what, hint) = match first.filter(|first| !unreachable.has(first)) {
            Some(first) => (
                format!("{} gets all traffic, and {} gets none", on(first), on(second)),
                format!("stop the replica whose data you do not need; or, {SEVERAL}"),
            ),
            None => (
                format!(
                    "it has no backend on {}, where its data is, and {} gets no traffic",
                    state.node_name(home.id),
                    on(second)
                ),
                format!(
                    "{again}; or, if the data on {node} is what you want: overlayd service move {name} {node}; or, {SEVERAL}"
                ),
            ),
        };
        let what = format!("service {name} should have one replica: {what}");
        problems.push(
            problem(ProblemCode::ServiceSecondReplica, what, &hint)
                .subject(format!("service/{name}")),
        );
    }
    problems
}

const SEVERAL: &str = "if the service supports several replicas, set `deploy: {replicas: 2}` in its file and run overlayd apply";
