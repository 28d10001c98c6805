//! Undoes single steps. Of a step's old and new container, the one that works remains.

use api::error::Failure;

use super::containers::{proof_time, restore, set_aside, used_to_run};
use crate::concurrent::join_all;
use crate::host::parking::find;
use crate::model::{Condition, Container, Kind, New, State, Step};
use crate::output::{all, combine};
use crate::run::replica::{Goal, Replica};
use crate::run::update::{Task, Update};

/// What the rollback of one service has left undone.
#[derive(Default)]
pub(super) struct Outcome {
    /// The new containers that stay in place of their predecessors.
    pub(super) kept: Vec<Container>,
    /// The errors, and the reason for each kept container.
    pub(super) failures: Vec<Failure>,
    /// Whether the new containers still run, because those of other services may need them.
    pub(super) has_deferred_removal: bool,
}

impl Outcome {
    pub(super) fn add(&mut self, result: Result<Option<RetainedContainer>, Failure>) {
        match result {
            Ok(None) => {}
            Ok(Some(RetainedContainer { new, reason })) => {
                let message = format!("the new container {} stays on {}", new.name, new.node);
                self.failures.push(Failure::new(message).because_of(reason));
                self.kept.push(new);
            }
            Err(failure) => self.failures.push(failure),
        }
    }
}

/// A new container that outlasts the rollback.
pub(super) struct RetainedContainer {
    new: Container,
    reason: String,
}

/// The reason for keeping a container whose predecessor is not tried.
pub(super) const WAS_FAILING: &str = "it works, and its predecessor cannot serve";

impl<'a> Update<'a> {
    /// Returns, for each task, its new container if that works and the old one does not. An old
    /// container that another program has removed is marked for restoration.
    pub(super) async fn find_fixes(
        &self,
        tasks: &[&Task<'a>],
    ) -> Result<Vec<Option<Container>>, Failure> {
        all(tasks.iter().map(|task| async move {
            let Some(old) = &task.step.old else { return Ok(None) };
            let is_unsuited = self.has_left_behind(old);
            let mut is_failing = old.is_failing() || is_unsuited;
            if !task.has_touched_old.get()
                && let Ok(existing) = self.run.host(old)?.containers(&old.service).await
            {
                let current = find(&existing, &old.id);
                task.has_touched_old.set(current.is_none());
                is_failing |= current.is_some_and(Container::is_failing);
            }
            let needs_fix = is_failing && !self.run.has_completed(old).await;
            if needs_fix { self.proven_new(task).await } else { Ok(None) }
        }))
        .await
    }

    /// Undoes the tasks, except for those with one of the `fixes`.
    pub(super) async fn revert_all(
        &self,
        tasks: &[&Task<'a>],
        fixes: &[Option<Container>],
        outcome: &mut Outcome,
    ) {
        let reversals = tasks.iter().zip(fixes).map(|(task, fix)| async move {
            match fix {
                Some(new) => self.keep(task, new.clone(), WAS_FAILING.to_owned()).await,
                None if self.plan.stop_first.is_some() => self.revert_stop_first(task).await,
                None => self.revert_start_first(task).await,
            }
        });
        if self.plan.stop_first.is_some() {
            for reversal in reversals.rev() {
                outcome.add(reversal.await);
            }
        } else {
            join_all(reversals).await.into_iter().for_each(|result| outcome.add(result));
        }
    }

    /// The old container stays stopped while the new one may still use its data.
    async fn revert_stop_first(
        &self,
        task: &Task<'a>,
    ) -> Result<Option<RetainedContainer>, Failure> {
        let fallback = self.stand_down_new(task).await?;
        match (self.restore_best(task).await, fallback) {
            (Err(failure), Some(new)) => {
                self.set_aside_old(task).await?;
                restore(self.run, &new, self.service.kind, false).await?;
                self.keep(task, new, did_not_return(&failure)).await
            }
            (Ok(()), Some(new)) => self.run.remove(&new).await.map(|()| None),
            (restored, None) => restored.map(|()| None),
        }
    }

    async fn revert_start_first(
        &self,
        task: &Task<'a>,
    ) -> Result<Option<RetainedContainer>, Failure> {
        if task.new.get().is_some_and(|new| new.has_failed.get()) {
            let both = tokio::join!(self.restore_best(task), self.discard_new(task));
            return combine(both.0.err().into_iter().chain(both.1.err()).collect()).map(|()| None);
        }
        let restored = self.restore_best(task).await;
        if let Err(failure) = &restored
            && let Some(new) = self.proven_new(task).await?
        {
            return self.keep(task, new, did_not_return(failure)).await;
        }
        restored.and(self.discard_new(task).await).map(|()| None)
    }

    /// Leaves a working new container in service. Its predecessor is parked, unless other services
    /// need it on its network.
    pub(super) async fn keep(
        &self,
        task: &Task<'a>,
        new: Container,
        reason: String,
    ) -> Result<Option<RetainedContainer>, Failure> {
        let pinned = self.run.move_pin(&self.plan.key, self.plan.pin.as_deref()).await;
        let is_needed = |old: &Container| self.serves_on_standby() && !old.is_failing();
        let old = match task.step.old.as_ref().is_some_and(is_needed) {
            true => self.restore_old(task, false).await.map(drop),
            false => self.set_aside_old(task).await,
        };
        let reason = match pinned.and(old) {
            Ok(()) => reason,
            Err(failure) => format!("{reason}; {failure}"),
        };
        Ok(Some(RetainedContainer { new, reason }))
    }

    pub(super) async fn set_aside_old(&self, task: &Task<'a>) -> Result<(), Failure> {
        let predecessors = task.step.old.iter().chain(self.parked_standbys(task));
        all(predecessors.map(|old| set_aside(self.run, old))).await.map(drop)
    }

    /// Stops the new container of a step. One that works is only parked, and is returned.
    pub(super) async fn stand_down_new(
        &self,
        task: &Task<'a>,
    ) -> Result<Option<Container>, Failure> {
        let has_predecessor = task.step.old.is_some() || !self.parked_standbys(task).is_empty();
        let running = if has_predecessor { self.running_new(task).await? } else { None };
        let Some(new) = running.filter(|new| new.condition() == Condition::Working) else {
            return self.discard_new(task).await.map(|()| None);
        };
        self.run.drain(&new).await?;
        self.run.park(&new).await.map(|()| Some(new))
    }

    /// Removes the new container of a step, unless it [`stays`].
    pub(super) async fn discard_new(&self, task: &Task<'a>) -> Result<(), Failure> {
        let Some(new) = task.new.get() else { return Ok(()) };
        if new.was_started() && !new.has_failed.get() && self.serves_on_standby() {
            return Ok(());
        }
        // A standby that serves the old contract is a predecessor too.
        let yields_to_standby = self.switch().is_some() && self.plan.standbys.removes_running();
        if stays(task.step) && !yields_to_standby {
            // An orphan that is about to start again may use the same data.
            let yields = !new.was_started()
                && !self.service.mounts.is_empty()
                && self.run.prepared.plan.orphans.iter().any(|orphan| orphan.early);
            return if yields { self.run.park(&new.container).await } else { Ok(()) };
        }
        self.run.drain(&new.container).await?;
        self.run.remove(&new.container).await
    }

    /// Returns the new container of a step if it works, after waiting for its health check.
    pub(super) async fn proven_new(&self, task: &Task<'a>) -> Result<Option<Container>, Failure> {
        let Some(new) = self.running_new(task).await? else { return Ok(None) };
        let replica = Replica::new(self.run, self.service.kind, new);
        replica.probation.set(task.new.get().and_then(|new| new.probation.get()));
        replica.start(None).await?;
        let stable = proof_time(&replica.container);
        match replica.wait_until(Goal { stable, is_backend: false, may_recover: false }).await {
            Err(_) if replica.has_failed.get() => Ok(None),
            result => result.map(|()| Some(replica.container)),
        }
    }

    /// Returns the current state of a step's new container, if it runs and has not failed.
    async fn running_new(&self, task: &Task<'a>) -> Result<Option<Container>, Failure> {
        let may_run = |new: &&Replica<'a>| !new.has_failed.get() && self.service.kind != Kind::Job;
        let Some(new) = task.new.get().filter(may_run).filter(|_| !stays(task.step)) else {
            return Ok(None);
        };
        let mut running = self.run.host(&new.container)?.all_containers().await?;
        running.retain(|container| container.state == State::Running);
        // A sidecar is useless once the rollback has removed its owner.
        let has_owners = |sidecar: &Container| {
            let owners = running.iter().filter(|owner| sidecar.shares.contains(&owner.id));
            owners.count() >= self.service.shares.len()
        };
        let current = find(&running, &new.container.id);
        Ok(current.filter(|current| !current.is_failing() && has_owners(current)).cloned())
    }

    /// Restores the old container of a step. If that does not work, it restores the container that
    /// an interrupted run had replaced with it.
    async fn restore_best(&self, task: &Task<'a>) -> Result<(), Failure> {
        let (Some(old), Some(earlier)) = (&task.step.old, self.earlier(task)) else {
            return self.restore_old(task, true).await.map(drop);
        };
        if !old.is_failing() && self.restore_old(task, true).await.is_ok() {
            return Ok(());
        }
        set_aside(self.run, old).await?;
        let Err(failure) = restore(self.run, earlier, self.service.kind, true).await else {
            self.revived.borrow_mut().insert(earlier.id.clone());
            return self.run.move_pin(&self.plan.key, Some(&earlier.node)).await;
        };
        set_aside(self.run, earlier).await?;
        Err(failure)
    }

    /// The parked container that had the place and the data of a step's old one.
    fn earlier(&self, task: &Task<'a>) -> Option<&'a Container> {
        let old = task.step.old.as_ref().filter(|_| self.service.kind == Kind::Server)?;
        let has_same_data =
            |other: &&Container| other.node == old.node && other.volumes == old.volumes;
        let mut peers =
            self.plan.steps.iter().filter_map(|step| step.old.as_ref()).filter(has_same_data);
        let position = peers.position(|peer| peer.id == old.id).filter(|_| !stays(task.step))?;
        let parked = self.plan.garbage.iter().filter(has_same_data);
        parked.filter(|earlier| earlier.condition() == Condition::Parked).nth(position)
    }

    /// Restores the old container of a step, and its pin if it `is_backend`. Returns whether the
    /// step has an old container that works.
    pub(super) async fn restore_old(
        &self,
        task: &Task<'a>,
        is_backend: bool,
    ) -> Result<bool, Failure> {
        let has_standby = self.restore_standbys(task, is_backend).await?;
        let Some(old) = &task.step.old else { return Ok(has_standby) };
        if !task.has_touched_old.get() {
            return Ok(has_standby || !old.is_failing());
        }
        let runs = restore(self.run, old, self.service.kind, is_backend).await?;
        let node = Some(old.node.as_str())
            .filter(|node| self.old_pin() == Some(*node) || old.parked || old.draining);
        self.run.move_pin(&self.plan.key, node.filter(|_| runs && is_backend)).await?;
        Ok(runs || has_standby)
    }

    /// Starts the standbys that a step has parked, unless its replica stays. Returns whether one
    /// works.
    pub(super) async fn restore_standbys(
        &self,
        task: &Task<'a>,
        is_backend: bool,
    ) -> Result<bool, Failure> {
        if stays(task.step) && self.switch().is_none() {
            return Ok(false);
        }
        let parked = self.parked_standbys(task).into_iter();
        let restored =
            parked.map(|standby| restore(self.run, standby, self.service.kind, is_backend));
        Ok(all(restored).await?.contains(&true))
    }
}

/// The reason for keeping a container whose predecessor was tried.
pub(super) fn did_not_return(failure: &Failure) -> String {
    format!("it works, and its predecessor did not come back: {failure}")
}

/// Whether a step's new container existed before the run, and no predecessor can take its place.
pub(super) fn stays(step: &Step) -> bool {
    let Some(New::Existing(new)) = &step.new else { return false };
    step.old.as_ref().is_none_or(|old| used_to_run(new) && !used_to_run(old))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_container_is_given_up_only_for_one_that_used_to_run() {
        for (state, parked, expected) in [
            (State::Created, false, true),
            (State::Created, true, true),
            (State::Exited(0), false, true),
            (State::Exited(0), true, false),
            (State::Running, false, false),
        ] {
            let new = Box::new(Container { state: State::Running, ..Container::default() });
            let old = Some(Container { state, parked, ..Container::default() });
            let step = Step { new: Some(New::Existing(new)), old };
            assert_eq!(stays(&step), expected, "{step:?}");
        }
    }
}
