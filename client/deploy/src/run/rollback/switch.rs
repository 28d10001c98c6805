//! Undoes an update that has changed the contract. No definition suits both versions, so the service
//! returns to the old one as a whole, unless none of its old containers works or its data forbids it.

use api::error::Failure;

use super::containers::restore;
use super::context::ServiceRollback;
use super::outcome::Outcome;
use super::steps::{KeepReason, Reversal, did_not_return, discard_all_new};
use crate::concurrent::join_all;
use crate::model::Container;
use crate::output::{all, combine};
use crate::run::definitions::Transition;

pub(super) async fn switch_back(
    rollback: &ServiceRollback<'_, '_>,
    transition: Transition<'_>,
    steps: &[Reversal<'_, '_>],
    outcome: &mut Outcome,
) -> Result<(), Failure> {
    let has_no_working_old = rollback.update.old().all(Container::is_failing);
    let mut reasons = steps.iter().flat_map(|step| &step.kept).map(|kept| kept.reason);
    let reason = reasons.find(|reason| *reason == KeepReason::HasOpenedData || has_no_working_old);
    if let Some(reason) = reason {
        let kept = steps.iter().map(|step| step.kept.as_ref().map(|kept| kept.container.clone()));
        keep_all(steps, kept.collect(), reason.text(), outcome).await;
        Ok(())
    } else if rollback.plan.stop_first.is_some() {
        stop_first(rollback, transition, steps, outcome).await
    } else {
        start_first(rollback, transition, steps, outcome).await
    }
}

async fn start_first(
    rollback: &ServiceRollback<'_, '_>,
    transition: Transition<'_>,
    steps: &[Reversal<'_, '_>],
    outcome: &mut Outcome,
) -> Result<(), Failure> {
    let ServiceRollback { run, service, plan, update } = rollback;
    update.admit_old_containers(transition).await?;
    update.undrain_standbys().await?;
    let started = join_all(steps.iter().map(|step| step.restore_old(false))).await;
    if let Some(failure) = total_failure(&started) {
        let working = all(steps.iter().map(Reversal::proven_new)).await?;
        if working.iter().any(Option::is_some) {
            keep_all(steps, working, &did_not_return(failure), outcome).await;
            return Ok(());
        }
    }
    run.cluster.settle().await?;
    update.switch_to_old(transition).await?;
    let back = steps.iter().zip(&started).filter(|(_, result)| result.is_ok());
    all(back.map(|(step, _)| step.restore_old(true))).await?;
    outcome.failures.extend(started.into_iter().filter_map(Result::err));
    let drain = service.deploy.drain.unwrap_or_default();
    run.cluster.await_proxies(drain.max(transition.dns_delay())).await?;
    match &run.definitions {
        Some(all) if all.moves_with_others(&plan.key).await => {
            outcome.has_deferred_removal = true;
            Ok(())
        }
        _ => discard_all_new(rollback).await,
    }
}

async fn stop_first(
    rollback: &ServiceRollback<'_, '_>,
    transition: Transition<'_>,
    steps: &[Reversal<'_, '_>],
    outcome: &mut Outcome,
) -> Result<(), Failure> {
    let ServiceRollback { run, service, update, .. } = rollback;
    let fallbacks = all(steps.iter().map(Reversal::stand_down_new)).await?;
    restart_standbys(rollback, transition, steps).await?;
    update.switch_to_old(transition).await?;
    update.undrain_standbys().await?;
    let restored = join_all(steps.iter().map(|step| step.restore_old(true))).await;
    let parked = || fallbacks.iter().flatten();
    if let Some(failure) = total_failure(&restored).filter(|_| parked().next().is_some()) {
        all(steps.iter().map(Reversal::set_aside_old)).await?;
        let forward = update.transition().unwrap_or(transition);
        update.switch_to_new(forward).await?;
        let restarted = all(parked().map(|new| restore(run, new, service.kind, false)));
        outcome.failures.extend(restarted.await.err());
        keep_all(steps, fallbacks, &did_not_return(failure), outcome).await;
        return Ok(());
    }
    let removed = all(parked().map(|new| run.remove(new))).await;
    combine(restored.into_iter().filter_map(Result::err).chain(removed.err()).collect())
}

/// Starts the standbys that this run has stopped, without traffic. The switch would make them idle,
/// and the run after a killed one would not know that they had served.
async fn restart_standbys(
    rollback: &ServiceRollback<'_, '_>,
    transition: Transition<'_>,
    steps: &[Reversal<'_, '_>],
) -> Result<(), Failure> {
    if steps.iter().all(|step| step.parked_standbys().is_empty()) {
        return Ok(());
    }
    rollback.update.admit_old_containers(transition).await?;
    // The restoration after the switch tries again, and reports a failure.
    join_all(steps.iter().map(|step| step.restore_standbys(false))).await;
    Ok(())
}

/// Keeps the `working` new container of each step, and removes the other new ones.
async fn keep_all(
    steps: &[Reversal<'_, '_>],
    working: Vec<Option<Container>>,
    reason: &str,
    outcome: &mut Outcome,
) {
    let results = steps.iter().zip(working).map(|(step, new)| async move {
        match new {
            Some(new) => Ok(step.keep(new, reason).await),
            None => step.give_up().await,
        }
    });
    outcome.add(join_all(results).await);
}

/// Returns an error of the restorations, if none of them has brought a working container back.
fn total_failure(restored: &[Result<bool, Failure>]) -> Option<&Failure> {
    let failure = restored.iter().find_map(|result| result.as_ref().err());
    failure.filter(|_| !restored.iter().any(|result| matches!(result, Ok(true))))
}
