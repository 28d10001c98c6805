//! Carries out the [`Undo`] of single steps. Of a step's old and new container, the one that works
//! remains.

use api::error::Failure;

use super::containers::{proof_time, restore, set_aside};
use super::context::ServiceRollback;
use super::downgrade::has_same_program;
use super::undo::{NewAction, OldAction, Order, Undo};
use crate::concurrent::join_all;
use crate::host::parking::find;
use crate::model::{Condition, Container, State};
use crate::output::{all, combine};
use crate::run::replica::{Goal, Replica};
use crate::run::update::{Task, TaskProgress};

/// The rollback of one step.
pub(super) struct Reversal<'r, 'a> {
    rollback: &'r ServiceRollback<'r, 'a>,
    task: &'r Task<'a>,
    /// The state that `undo` reverses. The task itself may count as abandoned meanwhile.
    pub(super) state: TaskProgress<'a>,
    undo: Undo<'a>,
    /// The new container, if it stays without a try of the old one.
    pub(super) kept: Option<KeptContainer>,
}

/// A new container whose predecessor is not tried.
pub(super) struct KeptContainer {
    pub(super) container: Container,
    pub(super) reason: KeepReason,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeepReason {
    /// It works, and the old one was failing.
    OldWasFailing,
    /// It runs another program, and may have been healthy on its predecessor's data.
    HasOpenedData,
}

impl KeepReason {
    fn keep(self, new: Option<Container>) -> Option<KeptContainer> {
        new.map(|container| KeptContainer { container, reason: self })
    }

    pub(super) fn text(self) -> &'static str {
        match self {
            Self::OldWasFailing => "it works, and its predecessor cannot serve",
            Self::HasOpenedData => {
                "it may have converted its data; deploy the older version only if that can read \
                 the data"
            }
        }
    }
}

/// Which of its containers the rollback of a step has chosen.
pub(super) enum Survivor {
    /// The step's old container, if it has one.
    Old,
    /// The container with this ID, which an interrupted run had replaced with the old one.
    Earlier(String),
    New {
        container: Box<Container>,
        reason: String,
    },
}

/// Undoes the steps of one service. Those that stop first are undone one at a time, the last first.
pub(super) async fn revert_all(reversals: &[Reversal<'_, '_>]) -> Vec<Result<Survivor, Failure>> {
    if reversals.iter().all(|reversal| reversal.undo.order != Order::StopFirst) {
        return join_all(reversals.iter().map(Reversal::revert)).await;
    }
    let mut results = Vec::new();
    for reversal in reversals.iter().rev() {
        results.push(reversal.revert().await);
    }
    results
}

pub(super) async fn discard_all_new(rollback: &ServiceRollback<'_, '_>) -> Result<(), Failure> {
    let discard = async |task| Reversal::new(rollback, task, task.state()).discard_new().await;
    all(rollback.update.tasks.iter().map(discard)).await.map(drop)
}

impl<'r, 'a> Reversal<'r, 'a> {
    /// The reversal of a step in `state`, before a [survey](Self::survey) of its containers.
    pub(super) fn new(
        rollback: &'r ServiceRollback<'r, 'a>,
        task: &'r Task<'a>,
        state: TaskProgress<'a>,
    ) -> Self {
        let undo = rollback.undo_context().undo(task.step, &state.map(|new| new.lifecycle()));
        Self { rollback, task, state, undo, kept: None }
    }

    /// Finds the [kept](Self::kept) container. An old one that another program has removed then
    /// counts as displaced, so that it is restored.
    pub(super) async fn survey(&mut self) -> Result<(), Failure> {
        let ServiceRollback { run, update, .. } = self.rollback;
        let old = self.task.step.old.as_ref();
        let mut is_failing = old.is_some_and(|old| old.is_failing() || update.has_left_behind(old));
        if let Some(old) = old
            && !self.state.has_displaced_old()
            && let Ok(existing) = run.host(old)?.containers(&old.service).await
        {
            if let Some(current) = find(&existing, &old.id) {
                is_failing |= current.is_failing();
            } else {
                self.state.displace_old();
                *self = Self::new(self.rollback, self.task, self.state.clone());
            }
        }
        let Some(new) = self.task.replica() else { return Ok(()) };
        let Undo { reopening, converters, .. } = &self.undo;
        let changes_program = reopening.iter().any(|old| !has_same_program(old, &new.container));
        if changes_program || !converters.is_empty() {
            self.kept = KeepReason::HasOpenedData.keep(self.once_healthy_new().await?);
        } else if let Some(old) = old
            && is_failing
            && !run.has_completed(old).await
        {
            self.kept = KeepReason::OldWasFailing.keep(self.proven_new().await?);
        }
        Ok(())
    }

    /// Returns the new container if it works, or may have served earlier.
    async fn once_healthy_new(&self) -> Result<Option<Container>, Failure> {
        // A sidecar works only while its owners run.
        let new = self.task.replica().filter(|_| self.rollback.service.shares.is_empty());
        let may_have_served = |new: &Replica<'_>| {
            new.was_ready.get() && !new.container.check_time.is_zero()
                || self.undo.converters.iter().any(|converter| converter.id == new.container.id)
        };
        match new.filter(|new| may_have_served(new)) {
            Some(new) => Ok(Some(new.container.clone())),
            None => self.proven_new().await,
        }
    }

    pub(super) async fn revert(&self) -> Result<Survivor, Failure> {
        if let Some(KeptContainer { container, reason }) = &self.kept {
            return Ok(self.keep(container.clone(), reason.text()).await);
        }
        match self.undo.order {
            Order::StopFirst => self.revert_stop_first().await,
            Order::StartFirst => self.revert_start_first().await,
            Order::Concurrent => {
                let (restored, discarded) = tokio::join!(self.restore_best(), self.discard_new());
                let failures = [restored.as_ref().err().cloned(), discarded.err()];
                combine(failures.into_iter().flatten().collect())?;
                restored
            }
        }
    }

    /// The old container stays stopped while the new one may still use its data.
    async fn revert_stop_first(&self) -> Result<Survivor, Failure> {
        let ServiceRollback { run, service, .. } = self.rollback;
        let fallback = self.stand_down_new().await?;
        match (self.restore_best().await, fallback) {
            (Err(failure), Some(new)) => {
                self.set_aside_old().await?;
                restore(run, &new, service.kind, false).await?;
                Ok(self.keep(new, &did_not_return(&failure)).await)
            }
            (Ok(survivor), Some(new)) => run.remove(&new).await.map(|()| survivor),
            (restored, None) => restored,
        }
    }

    async fn revert_start_first(&self) -> Result<Survivor, Failure> {
        let restored = self.restore_best().await;
        if let Err(failure) = &restored
            && let Some(new) = self.proven_new().await?
        {
            return Ok(self.keep(new, &did_not_return(failure)).await);
        }
        let discarded = self.discard_new().await;
        restored.and_then(|survivor| discarded.map(|()| survivor))
    }

    /// Leaves a new container in service. Its predecessor is parked, unless other services
    /// need it on its network.
    pub(super) async fn keep(&self, new: Container, reason: &str) -> Survivor {
        let ServiceRollback { run, plan, update, .. } = self.rollback;
        let pinned = run.move_pin(&plan.key, plan.pin.as_deref()).await;
        let is_needed = |old: &Container| update.serves_on_standby() && !old.is_failing();
        let old = if self.task.step.old.as_ref().is_some_and(is_needed) {
            self.restore_old(false).await.map(drop)
        } else {
            self.set_aside_old().await
        };
        let reason = match pinned.and(old) {
            Ok(()) => reason.to_owned(),
            Err(failure) => format!("{reason}; {failure}"),
        };
        Survivor::New { container: Box::new(new), reason }
    }

    pub(super) async fn set_aside_old(&self) -> Result<(), Failure> {
        let predecessors = self.task.step.old.iter().chain(self.parked_standbys());
        all(predecessors.map(|old| set_aside(self.rollback.run, old))).await.map(drop)
    }

    /// Stops the new container. One that works is only parked, and is returned.
    pub(super) async fn stand_down_new(&self) -> Result<Option<Container>, Failure> {
        let has_predecessor = self.task.step.old.is_some() || !self.parked_standbys().is_empty();
        let running = if has_predecessor { self.running_new().await? } else { None };
        let Some(new) = running.filter(|new| new.condition() == Condition::Working) else {
            return self.discard_new().await.map(|()| None);
        };
        self.rollback.run.drain(&new).await?;
        self.rollback.run.park(&new).await.map(|()| Some(new))
    }

    /// Removes the new container of a service that stays on its new version. Fails if that leaves
    /// the step without a replica.
    pub(super) async fn give_up(&self) -> Result<Survivor, Failure> {
        self.discard_new().await?;
        match self.undo.old {
            OldAction::Restore(old) if !old.is_failing() => {
                Err(Failure::new(format!("{} stays stopped on {}", old.replica(), old.node))
                    .because_of("its successor failed, and other replicas keep the new version"))
            }
            _ => Ok(Survivor::Old),
        }
    }

    /// Carries out the [`NewAction`].
    pub(super) async fn discard_new(&self) -> Result<(), Failure> {
        let run = self.rollback.run;
        let Some(new) = self.task.replica() else { return Ok(()) };
        match self.undo.new {
            NewAction::Leave => Ok(()),
            NewAction::Park => run.park(&new.container).await,
            NewAction::Remove => {
                run.drain(&new.container).await?;
                run.remove(&new.container).await
            }
        }
    }

    /// Returns the new container if it works, after waiting for its health check.
    pub(super) async fn proven_new(&self) -> Result<Option<Container>, Failure> {
        let Some(new) = self.running_new().await? else { return Ok(None) };
        let replica = Replica::new(self.rollback.run, self.rollback.service.kind, new);
        replica.probation.set(self.task.replica().and_then(|new| new.probation.get()));
        replica.start(None).await?;
        let stable = proof_time(&replica.container);
        match replica.wait_until(Goal { stable, is_backend: false, may_recover: false }).await {
            Err(_) if replica.has_failed() => Ok(None),
            result => result.map(|()| Some(replica.container)),
        }
    }

    /// Returns the current state of the new container, if it runs and may be kept.
    async fn running_new(&self) -> Result<Option<Container>, Failure> {
        let Some(new) = self.task.replica().filter(|_| self.undo.may_keep_new) else {
            return Ok(None);
        };
        let mut running = self.rollback.run.host(&new.container)?.all_containers().await?;
        running.retain(|container| container.state == State::Running);
        // A sidecar is useless once the rollback has removed its owner.
        let has_owners = |sidecar: &Container| {
            let owners = running.iter().filter(|owner| sidecar.shares.contains(&owner.id));
            owners.count() >= self.rollback.service.shares.len()
        };
        let current = find(&running, &new.container.id);
        Ok(current.filter(|current| !current.is_failing() && has_owners(current)).cloned())
    }

    /// Restores the old container, or else [`Undo::earlier`].
    async fn restore_best(&self) -> Result<Survivor, Failure> {
        let ServiceRollback { run, service, plan, .. } = self.rollback;
        let (Some(old), Some(earlier)) = (&self.task.step.old, self.undo.earlier) else {
            return self.restore_old(true).await.map(|_| Survivor::Old);
        };
        if !old.is_failing() && self.restore_old(true).await.is_ok() {
            return Ok(Survivor::Old);
        }
        set_aside(run, old).await?;
        if let Err(failure) = restore(run, earlier, service.kind, true).await {
            set_aside(run, earlier).await?;
            return Err(failure);
        }
        run.move_pin(&plan.key, Some(&earlier.node)).await?;
        Ok(Survivor::Earlier(earlier.id.clone()))
    }

    /// Carries out the [`OldAction`], and restores the pin if the container `is_backend`. Returns
    /// whether the step has an old container that works.
    pub(super) async fn restore_old(&self, is_backend: bool) -> Result<bool, Failure> {
        let ServiceRollback { run, service, plan, .. } = self.rollback;
        let has_standby = self.restore_standbys(is_backend).await?;
        let old = match self.undo.old {
            OldAction::None => return Ok(has_standby),
            OldAction::Leave(old) => return Ok(has_standby || !old.is_failing()),
            OldAction::Restore(old) => old,
        };
        let runs = restore(run, old, service.kind, is_backend).await?;
        let node = Some(old.node.as_str())
            .filter(|node| self.rollback.old_pin() == Some(*node) || old.parked || old.draining);
        run.move_pin(&plan.key, node.filter(|_| runs && is_backend)).await?;
        Ok(runs || has_standby)
    }

    /// Carries out [`Undo::restores_standbys`]. Returns whether one of them works.
    pub(super) async fn restore_standbys(&self, is_backend: bool) -> Result<bool, Failure> {
        let ServiceRollback { run, service, .. } = self.rollback;
        if !self.undo.restores_standbys {
            return Ok(false);
        }
        let parked = self.parked_standbys().into_iter();
        let restored = parked.map(|standby| restore(run, standby, service.kind, is_backend));
        Ok(all(restored).await?.contains(&true))
    }

    pub(super) fn parked_standbys(&self) -> Vec<&'a Container> {
        self.rollback.update.parked_standbys(self.task)
    }
}

/// The reason for keeping a container whose predecessor was tried.
pub(super) fn did_not_return(failure: &Failure) -> String {
    format!("it works, and its predecessor did not come back: {failure}")
}
