//! Reports the state of the eBPF fast path.

use api::types::Status;
use codes::ProblemCode;
use config::FastPath;

use super::problem;
use crate::state::Agent;

/// Sets the `fast_path` field. With `fast_path: on`, any fallback is also a problem. A suspension
/// is not, because `status` reports its cause.
pub(super) fn report(status: &mut Status, agent: &Agent) {
    let is_suspended = agent.dataplane.fast_path.is_suspended();
    let fast_path = agent.dataplane.fast_path.status();
    if let (FastPath::On, Some(reason)) = (agent.config.fast_path, &fast_path.reason)
        && !is_suspended
    {
        let extent = if fast_path.active { " for traffic to some or all other hosts" } else { "" };
        status.problems.push(problem(
            ProblemCode::FastPathUnavailable,
            format!("the fast path is unavailable{extent}: {reason}"),
            "correct the cause, or set fast_path to auto or off and restart the agent",
        ));
    }
    status.fast_path = Some(fast_path);
}
