//! Services that were changed concurrently, or whose name, address or port belongs to another
//! service.

use api::types::Problem;
use codes::ProblemCode;
use gossip::ClusterState;

use super::problem::problem;

pub(super) fn conflict_problems(problems: &mut Vec<Problem>, state: &ClusterState) {
    for service in state.services.values() {
        let name = service.body.spec.full_name();
        if let Some(others) = requests::plan::overruled(service, state) {
            let by = state.node_name(service.written_by);
            problems.push(problem(
                ProblemCode::ServiceOverruled,
                format!("service {name} was changed on {by} and on {others} during a partition: the version from {by} is in effect"),
                &format!("overlayd service inspect {name}; then run overlayd apply with the correct file on any of those hosts"),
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
