//! Stops the running standbys before the replicas that take over from them, in a stop-first update.

use api::error::Failure;
use api::types::Failover;

use super::{Task, Update};
use crate::model::{Container, Service, ServicePlan, State};
use crate::output::all;

/// Spreads the standbys that must stop first over the tasks that replace no running container. A
/// repair that keeps the version causes no downtime, unless the service states its order.
pub(super) fn assign<'a>(tasks: &mut [Task<'a>], service: &Service, plan: &'a ServicePlan) {
    let mut standbys = plan.standbys.old().filter(|standby| {
        let is_outdated = standby.version.as_ref() != Some(&service.version);
        plan.stop_first.is_some()
            && standby.state == State::Running
            && (is_outdated || service.deploy.update.start_first == Some(false))
    });
    let starts_one = |task: &&mut Task<'_>| task.step.new.is_some() && !task.was_started();
    for task in tasks.iter_mut().filter(starts_one) {
        if task.step.old.as_ref().is_none_or(|old| old.state != State::Running) {
            task.standbys.extend(standbys.next());
        }
    }
    // A standby also runs for a while after its replica has returned.
    if let Some(first) = tasks.iter_mut().find(starts_one) {
        first.standbys.extend(standbys);
    }
}

impl<'a> Update<'a> {
    pub(super) async fn park_standbys(&self, task: &Task<'a>) -> Result<(), Failure> {
        if task.standbys.is_empty() {
            return Ok(());
        }
        self.confirm_restrictions(task).await?;
        self.drain_standbys(&task.standbys).await?;
        all(task.standbys.iter().map(|standby| self.run.park(standby))).await.map(drop)
    }

    /// Keeps the agents from starting an old standby in place of one that this run parks. A
    /// switch of the contract does that itself.
    pub(super) async fn withdraw_old_standbys(&self) -> Result<(), Failure> {
        if self.tasks.iter().all(|task| task.standbys.is_empty()) {
            return Ok(());
        }
        match self.transition() {
            Some(transition) if transition.changes_contract() => Ok(()),
            Some(transition) => self.list(self.new_listing(transition.new).await?).await,
            None => self.list(self.empty_listing()).await,
        }
    }

    /// The standbys that this run has begun to stop for a task.
    pub(in crate::run) fn parked_standbys(&self, task: &Task<'a>) -> Vec<&'a Container> {
        let stopped = self.run.stopped.borrow();
        task.standbys.iter().copied().filter(|standby| stopped.contains(&standby.id)).collect()
    }

    /// Hands the old standbys that `failover` lists back to their agents, which have deleted the
    /// saved copies of unlisted ones. A pruned one gets a new ID.
    pub(super) async fn unpark_standbys(&self, failover: &mut Failover) {
        for old in self.plan.standbys.old().filter(|_| self.has_replaced_listing()) {
            if let Some(listed) = failover.standbys.iter_mut().find(|entry| old.is_listed_as(entry))
                && let Ok(host) = self.run.host(old)
            {
                match host.unpark(old, false).await {
                    Ok(current) => *listed = current.as_standby(),
                    Err(failure) => self.run.output.warn(&failure),
                }
            }
        }
    }
}
