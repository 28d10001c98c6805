//! Returns a project to its state before a failed run.

use api::error::Failure;
use api::types::Deployment;
use futures_util::future::join_all;

use super::context::Run;
use super::definitions::{Transition, without_switch};
use super::output::{all, combine};
use super::replica::{Goal, Replica, UNCHECKED_UPTIME};
use super::update::{Phase, Task, Update};
use crate::model::{Container, Health, Kind, New, State, Step};

/// Undoes the updates, and continues after an error. They are in dependency order, because an old
/// container needs its old dependencies.
pub(super) async fn roll_back(run: &Run<'_>, updates: &[&Update<'_>]) -> Result<(), Failure> {
    if let Some(definitions) = &run.definitions {
        definitions.is_rolling_back.set(true);
    }
    let mut failures = Vec::new();
    for update in updates {
        failures.extend(update.roll_back().await.err());
        failures.extend(update.restore_deployment().await.err());
    }
    // A new container that is still there may use the data of an orphan.
    let are_new_ones_gone = failures.is_empty();
    if let Some(definitions) = &run.definitions {
        failures.extend(definitions.restore().await.err());
    }
    if are_new_ones_gone {
        let orphans = run.prepared.plan.orphans.iter().filter(|orphan| orphan.early);
        let saved = &run.prepared.world.deployments;
        let deployments = orphans.clone().filter_map(|it| saved.get(&it.key.to_lowercase()));
        failures.extend(all(deployments.map(|it| run.cluster.record(it))).await.err());
        let containers = orphans.flat_map(|orphan| &orphan.containers);
        // A container that an earlier run parked would start beside its replacement.
        let containers = containers.filter(|it| !it.parked || it.state == State::Running);
        failures
            .extend(all(containers.map(|old| restore(run, old, Kind::MayExit, true))).await.err());
    }
    failures.extend(run.prepared.fleet.clean().await.err());
    failures.extend(run.cluster.settle().await.err());
    combine(failures)
}

impl<'a> Update<'a> {
    /// Undoes some steps, in the service's own order of starting and stopping.
    pub(super) async fn undo(&self, tasks: &[&Task<'a>]) -> Result<(), Failure> {
        let mut failures = Vec::new();
        if self.plan.stop_first.is_some() {
            for task in tasks.iter().rev() {
                // The old container stays stopped while the new one may still use its data.
                let result = match self.discard_new(task).await {
                    Ok(()) => self.restore_old(task, true).await,
                    failed => failed,
                };
                failures.extend(result.err());
            }
            return combine(failures);
        }
        let has_failed = |task: &Task<'a>| task.new.get().is_some_and(|new| new.has_failed.get());
        let (discarded, restored) = tokio::join!(
            all(tasks.iter().filter(|task| has_failed(task)).map(|task| self.discard_new(task))),
            join_all(tasks.iter().map(|task| self.restore_old(task, true)))
        );
        // A working new container stays if its predecessor cannot be restored.
        let spare =
            tasks.iter().zip(&restored).filter(|(task, old)| old.is_ok() && !has_failed(task));
        failures.extend(all(spare.map(|(task, _)| self.discard_new(task))).await.err());
        failures.extend(restored.into_iter().filter_map(Result::err).chain(discarded.err()));
        combine(failures)
    }

    async fn roll_back(&self) -> Result<(), Failure> {
        let has_begun = self.phase.get() != Phase::Pending;
        let mut tasks = Vec::new();
        for task in self.tasks.iter().filter(|task| !task.is_abandoned.get()) {
            if self.stop_stranded_sidecar(task).await? || has_begun {
                tasks.push(task);
            }
        }
        let Some(transition) = self.transition().filter(|_| has_begun) else {
            return self.undo(&tasks).await;
        };
        // The old containers need their own destinations to become healthy, and their own clients.
        let mut new = transition.new.clone();
        new.allow_to.clone_from(&transition.old.allow_to);
        new.allow_from.clone_from(&transition.old.allow_from);
        let transition = Transition { old: transition.old, new: &new };
        if self.phase.get() == Phase::Switched {
            self.switch_back(transition).await?;
        } else {
            if !transition.changes_contract() {
                self.run.define(&transition.both()).await?;
            }
            self.undo(&tasks).await?;
        }
        match transition.old.one_replica && !transition.new.one_replica {
            true => self.run.define_on(&without_switch(transition.old), self.old_pin()).await,
            false => Ok(()),
        }
    }

    async fn switch_back(&self, transition: Transition<'_>) -> Result<(), Failure> {
        let run = self.run;
        let discard = || all(self.tasks.iter().map(|task| self.discard_new(task)));
        let restore = |is_backend: bool| {
            all(self.tasks.iter().map(move |it| self.restore_old(it, is_backend)))
        };
        if self.plan.stop_first.is_some() {
            discard().await?;
            run.define(&transition.only_old()).await?;
            return restore(true).await.map(drop);
        }
        run.define(&transition.on_both_networks(transition.only_new())).await?;
        run.cluster.settle().await?;
        restore(false).await?;
        run.cluster.settle().await?;
        run.define(&transition.only_old()).await?;
        restore(true).await?;
        run.cluster.await_proxies(self.service.deploy.drain.unwrap_or_default()).await?;
        discard().await.map(drop)
    }

    /// Stops an old container that runs in the namespaces of a stopped one, so that the rollback
    /// starts it again. Returns whether it did.
    async fn stop_stranded_sidecar(&self, task: &Task<'a>) -> Result<bool, Failure> {
        let Some(old) = &task.step.old else { return Ok(false) };
        let stopped = self.run.stopped.borrow().clone();
        if stopped.contains(&old.id) || stopped.is_disjoint(&old.shares) {
            return Ok(false);
        }
        task.has_touched_old.set(true);
        self.run.park(old).await.map(|()| true)
    }

    /// Removes the new container of a step, unless it [`stays`].
    async fn discard_new(&self, task: &Task<'a>) -> Result<(), Failure> {
        let Some(new) = task.new.get() else { return Ok(()) };
        if stays(task.step) {
            // An orphan that is about to start again may use the same data.
            let yields = !new.was_started()
                && !self.service.mounts.is_empty()
                && self.run.prepared.plan.orphans.iter().any(|orphan| orphan.early);
            return if yields { self.run.park(&new.container).await } else { Ok(()) };
        }
        self.run.drain(&new.container).await?;
        self.run.remove(&new.container).await
    }

    /// Restores the old container of a step, and its pin if it `is_backend`.
    async fn restore_old(&self, task: &Task<'a>, is_backend: bool) -> Result<(), Failure> {
        let old = task.step.old.as_ref().filter(|_| task.has_touched_old.get());
        let Some(old) = old else { return Ok(()) };
        let runs = restore(self.run, old, self.service.kind, is_backend).await?;
        let node = Some(old.node.as_str())
            .filter(|node| self.old_pin() == Some(*node) || old.parked || old.draining);
        self.run.move_pin(&self.plan.key, node.filter(|_| runs && is_backend)).await
    }

    fn old_pin(&self) -> Option<&'a str> {
        self.run.prepared.world.pins.get(&self.plan.key.to_lowercase()).map(String::as_str)
    }

    /// Restores the counts. The record keeps the nodes on which the run may have written data.
    async fn restore_deployment(&self) -> Result<(), Failure> {
        if self.run.definitions.is_none() || self.phase.get() == Phase::Pending {
            return Ok(());
        }
        let during = self.plan.during.clone();
        let saved = self.run.prepared.world.deployments.get(&during.service);
        let Deployment { replicas, nodes, .. } = saved.cloned().unwrap_or_default();
        self.run.cluster.record(&Deployment { replicas, nodes, ..during }).await
    }
}

/// Gives a container its name and restart policy back, and starts it if it used to run. Returns
/// whether it is ready.
async fn restore(
    run: &Run<'_>,
    old: &Container,
    kind: Kind,
    is_backend: bool,
) -> Result<bool, Failure> {
    let host = run.host(old)?;
    host.unpark(old).await?;
    if kind == Kind::Job || !used_to_run(old) {
        return Ok(false);
    }
    let mut current = host.inspect(&old.id).await?;
    // An exit with 0 came from parking, and does not mean that the container has completed.
    if current.state == State::Exited(0) {
        current.state = State::Created;
    }
    let replica = Replica::new(run, kind, current);
    replica.start(None).await?;
    // A container that was failing before the run would never become ready.
    let was_failing =
        !old.parked && (old.state == State::Restarting || old.health == Some(Health::Unhealthy));
    if !was_failing {
        let goal = Goal { stable: UNCHECKED_UPTIME, is_backend, may_recover: true };
        replica.reach(goal).await?;
    }
    if is_backend {
        run.output.progress("restored", old);
    }
    Ok(!was_failing)
}

/// Whether a step's new container existed before the run, and no predecessor can take its place.
fn stays(step: &Step) -> bool {
    let Some(New::Existing(new)) = &step.new else { return false };
    step.old.as_ref().is_none_or(|old| used_to_run(new) && !used_to_run(old))
}

fn used_to_run(container: &Container) -> bool {
    match container.state {
        State::Running | State::Restarting => true,
        State::Exited(_) => container.parked,
        State::Created => false,
    }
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
