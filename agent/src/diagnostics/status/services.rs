//! Services that were changed concurrently, whose name, address or port belongs to another service,
//! or whose restrictions are retained.

use api::text::some_of;
use api::types::Problem;
use codes::ProblemCode;
use gossip::ClusterState;
use requests::advice::Advice;
use requests::names::place;

use super::problem::problem;

pub(super) fn conflict_problems(problems: &mut Vec<Problem>, state: &ClusterState) {
    for service in state.services.values() {
        let name = service.body.spec.full_name();
        if let Some(others) = requests::plan::overruled(service, state) {
            let by = state.node_name(service.written_by);
            let update = Advice::for_service(state, service).update_command();
            problems.push(problem(
                ProblemCode::ServiceOverruled,
                format!("service {name} was changed on {by} and on {others} during a partition: the version from {by} is in effect"),
                &format!("overlayd service inspect {name}; then run {update} with the correct file on any of those hosts"),
            ).subject(format!("service/{name}")));
        }
        for (what, holder) in service.conflicts() {
            let what = what.shown(state);
            let holder =
                state.services.get(&holder).map_or_else(|| holder.to_string(), |s| s.name());
            problems.push(
                problem(
                    ProblemCode::ServiceConflicted,
                    format!("service {name} ({}): {what} is held by {holder}", service.id.short()),
                    &format!(
                        "overlayd service inspect {}; change it in one of the two services",
                        service.id.short()
                    ),
                )
                .subject(format!("service/{name}")),
            );
        }
    }
}

/// Notices for the containers that keep the restrictions of a removed or moved service.
pub(super) fn retained_notices(state: &ClusterState) -> impl Iterator<Item = String> {
    state.retained.values().filter_map(|retained| {
        let keys = retained.body.spec.restrictions().join(", ");
        let endpoints = state.retained_endpoints(retained);
        let left: Vec<_> = endpoints.iter().map(|endpoint| place(endpoint, state)).collect();
        (!keys.is_empty() && !left.is_empty()).then(|| {
            format!(
                "service {} has left {keys} on containers that still run ({}); stop them, or lift that on a manager: overlayd policy rm {}",
                retained.name(),
                some_of(&left),
                retained.id.short()
            )
        })
    })
}
