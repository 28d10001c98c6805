//! `overlayd plan` and `overlayd verify`: the difference between the desired state and the kernel.

use std::time::Duration;

use api::error::{Failure, escape_untrusted};
use api::types::PlanAnswer;
use codes::ErrorCode;

use crate::dataplane::reconcile;
use crate::state::Agent;

/// The steps that the reconciler would take now.
///
/// # Errors
/// This host is not a member, or the kernel cannot be read.
pub(crate) async fn plan(agent: &Agent) -> Result<PlanAnswer, Failure> {
    agent.joined()?;
    let wanted = agent.dataplane.reconcile.wait_for_target(KNOWN).await.ok_or_else(|| {
        Failure::unavailable(ErrorCode::Starting, "the desired state has not been computed yet")
            .hint("try again in a moment")
    })?;
    let plan = reconcile::plan(&agent.dataplane.kernel, &wanted).await;
    let plan = plan.map_err(|error| Failure::internal(ErrorCode::Observe, &error))?;
    let fast = agent.dataplane.fast_path.plan(&wanted.desired.intent).await;
    let fast = fast.map_err(|error| Failure::internal(ErrorCode::Observe, &error))?;
    let steps = plan.steps.iter().map(ToString::to_string).chain(fast);
    let steps = steps.map(|step| escape_untrusted(&step)).collect();
    Ok(PlanAnswer { steps, failed: Vec::new() })
}

/// Like [`plan`]. With `repair`, it also applies the steps and reports those that failed.
///
/// # Errors
/// As [`plan`].
pub(crate) async fn verify(agent: &Agent, repair: bool) -> Result<PlanAnswer, Failure> {
    let mut found = plan(agent).await?;
    if repair && !found.steps.is_empty() {
        agent.dataplane.kernel.mark_all_dirty();
        agent.dataplane.fast_path.invalidate().await;
        agent.dataplane.reconcile.force_pass_and_wait(REPAIR).await;
        found.failed = agent.dataplane.reconcile.status().failed.clone();
        let fast_path = &agent.dataplane.fast_path;
        let status = fast_path.status();
        found.failed.extend(status.reason.filter(|_| fast_path.is_loaded() && !status.active));
    }
    Ok(found)
}

/// How long a new member may take to compute its desired state.
const KNOWN: Duration = Duration::from_secs(5);

/// How long `verify --repair` waits for the pass that repairs.
const REPAIR: Duration = Duration::from_secs(20);
