//! Returns a project to its state before a failed run, as far as that state worked.
//!
//! A working new container stays if its predecessor was failing or does not come back. The rollback
//! then counts as partial.

mod containers;
mod definitions;
mod orphans;
mod steps;
mod switch;

use std::collections::BTreeMap;

use api::error::Failure;
use api::types::{Deployment, ServiceRequest};

pub(super) use self::containers::restore;
use self::orphans::restore_orphans;
use self::steps::{Outcome, stays};
use super::context::Run;
use super::definitions::{Transition, without_switch};
use super::update::{Ending, Phase, Task, Update};
use crate::model::{Container, New, State};
use crate::output::{all, combine};

/// Undoes the updates, and continues after an error. They are in dependency order, because an old
/// container needs its old dependencies.
pub(super) async fn roll_back(run: &Run<'_>, updates: &[&Update<'_>]) -> Result<(), Failure> {
    if let Some(definitions) = &run.definitions {
        definitions::report_replaced_lists(run, definitions).await;
        definitions::begin(run, definitions, updates).await;
    }
    let mut failures = Vec::new();
    let mut kept = BTreeMap::new();
    let mut deferred = Vec::<&Update<'_>>::new();
    failures.extend(run.prepared.copies.restore(&run.prepared.fleet).await.err());
    // A new container that is still there may have the data, the name or the ports of an orphan.
    let mut may_restore_orphans = true;
    for update in updates {
        let mut outcome = Outcome::default();
        let result = Box::pin(update.roll_back(&mut outcome)).await;
        outcome.failures.extend(result.err());
        let definition = update.definition_after(&outcome).await;
        if let (Some(definitions), None) = (&run.definitions, &definition)
            && outcome.failures.is_empty()
            && !outcome.has_deferred_removal
        {
            // The old containers of its clients are next. The last step repeats a failed request.
            let _ = definitions.finish_lists(&[update.plan.key.to_lowercase()].into()).await;
        }
        kept.extend(definition.map(|definition| (update.plan.key.to_lowercase(), definition)));
        let is_exclusive = !update.service.mounts.is_empty() || update.service.exclusive.is_some();
        may_restore_orphans &= outcome.failures.is_empty() || !is_exclusive;
        let restored = update.restore_deployment(&outcome).await;
        failures.extend(outcome.failures);
        failures.extend(restored.err());
        if outcome.has_deferred_removal {
            deferred.push(*update);
        }
    }
    // A service that has not returned may still need the new containers of the others.
    for update in deferred {
        if failures.is_empty() {
            failures.extend(update.discard_all_new().await.err());
        }
        if let Some(definitions) = run.definitions.as_ref().filter(|_| !failures.is_empty()) {
            let key = update.plan.key.to_lowercase();
            kept.extend(definitions.live(&key).await.map(|live| (key, live)));
        }
    }
    if let Some(definitions) = &run.definitions {
        failures.extend(definitions::finish(run, definitions, updates, kept).await.err());
    }
    failures
        .extend(all(updates.iter().map(|update| update.conclude(Ending::Rollback))).await.err());
    if may_restore_orphans {
        failures.extend(restore_orphans(run).await.err());
    }
    failures.extend(run.prepared.fleet.clean().await.err());
    if let Some(definitions) = &run.definitions {
        if failures.is_empty() {
            failures.extend(definitions.remove_created_networks().await.err());
        }
        if !failures.is_empty() {
            definitions::report_leftovers(run, definitions).await;
        }
    }
    failures.extend(run.cluster.settle().await.err());
    combine(failures)
}

impl<'a> Update<'a> {
    /// Undoes some steps, in the service's own order of starting and stopping. It fails if a new
    /// container stays.
    pub(super) async fn undo(&self, tasks: &[&Task<'a>]) -> Result<(), Failure> {
        let mut outcome = Outcome::default();
        self.undrain_standbys().await?;
        let fixes = self.find_fixes(tasks).await?;
        self.revert_all(tasks, &fixes, &mut outcome).await;
        combine(outcome.failures)
    }

    async fn roll_back(&self, outcome: &mut Outcome) -> Result<(), Failure> {
        let has_begun = self.phase.get() != Phase::Pending;
        if has_begun && self.plan.changes_failover() {
            self.announce_rollback().await?;
        }
        let mut tasks = Vec::new();
        for task in self.tasks.iter().filter(|task| !task.is_abandoned.get()) {
            if self.stop_stranded_sidecar(task).await? || has_begun {
                tasks.push(task);
            }
        }
        let fixes = self.find_fixes(&tasks).await?;
        let Some(forward) = self.transition().filter(|_| has_begun) else {
            self.revert_all(&tasks, &fixes, outcome).await;
            return Ok(());
        };
        // The old containers need their own destinations to become healthy, and their own clients.
        let mut new = forward.new.clone();
        if fixes.iter().all(Option::is_none) {
            // A lifted list is retained only for the containers that this run has created.
            let may_lift =
                !tasks.iter().any(|task| matches!(task.step.new, Some(New::Existing(_))));
            let lists = [
                (&mut new.allow_to, &forward.old.allow_to),
                (&mut new.allow_from, &forward.old.allow_from),
            ];
            for (list, old) in lists.into_iter().filter(|(_, old)| may_lift || old.is_some()) {
                list.clone_from(old);
            }
        }
        let transition = Transition { old: forward.old, new: &new };
        if self.phase.get() == Phase::Switched {
            self.switch_back(transition, &tasks, fixes, outcome).await?;
        } else {
            if !transition.changes_contract() {
                self.run.define(&transition.both()).await?;
            }
            self.undrain_standbys().await?;
            self.revert_all(&tasks, &fixes, outcome).await;
            if self.has_switched_standbys() && self.definition_after(outcome).await.is_none() {
                self.switch_to_old(transition).await?;
            }
        }
        match transition.old.one_replica
            && !transition.new.one_replica
            && outcome.failures.is_empty()
        {
            true => self.run.define_on(&without_switch(transition.old), self.old_pin()).await,
            false => Ok(()),
        }
    }

    /// The definition that the remaining containers need, if it is not the saved one. Each step of
    /// the rollback leaves one that suits them, so an unfinished rollback keeps the live one.
    async fn definition_after(&self, outcome: &Outcome) -> Option<ServiceRequest> {
        let definitions = self.run.definitions.as_ref()?;
        let key = &self.plan.key;
        let has_started_one = |task: &Task<'a>| {
            stays(task.step)
                && task.new.get().is_some_and(|new| !new.was_started() && !new.is_pending())
        };
        let kept = outcome.kept.len();
        if kept > 0 && kept == outcome.failures.len() && kept >= self.old().count() {
            return definitions.wanted.get(&key.to_lowercase()).cloned();
        }
        // One definition cannot serve both contracts, so it goes to the version that works.
        if let Some(switch) =
            self.switch().filter(|_| kept > 0 && self.old().all(Container::is_failing))
        {
            return Some(switch.only_new());
        }
        // The weights of an interrupted switch keep traffic from a standby of the old contract.
        let is_left_behind =
            |standby: &Container| standby.state == State::Running && self.has_left_behind(standby);
        if self.plan.standbys.old().any(is_left_behind) {
            return definitions.live(key).await;
        }
        let is_undone = outcome.failures.is_empty() && !self.tasks.iter().any(has_started_one);
        if is_undone || kept == 0 && self.transition().is_none() {
            return None;
        }
        definitions.live(key).await
    }

    /// Stops an old container that runs in the namespaces of a stopped one, so that the rollback
    /// starts it again. Returns whether it did.
    async fn stop_stranded_sidecar(&self, task: &Task<'a>) -> Result<bool, Failure> {
        let Some(old) = &task.step.old else { return Ok(false) };
        // An earlier stop of the sidecar itself may have failed.
        if self.run.stopped.borrow().is_disjoint(&old.shares) {
            return Ok(false);
        }
        task.has_touched_old.set(true);
        self.run.park(old).await.map(|()| true)
    }

    fn old_pin(&self) -> Option<&'a str> {
        self.run.prepared.world.pins.get(&self.plan.key.to_lowercase()).map(String::as_str)
    }

    /// Restores the counts, unless new containers are kept. The record keeps the nodes on which
    /// the run may have written data.
    async fn restore_deployment(&self, outcome: &Outcome) -> Result<(), Failure> {
        if self.run.definitions.is_none() || self.phase.get() == Phase::Pending {
            return Ok(());
        }
        let during = self.interim_record();
        if !outcome.kept.is_empty() {
            return self.record(during).await;
        }
        let saved = self.run.prepared.world.deployments.get(&during.service);
        let Deployment { replicas, nodes, .. } = saved.cloned().unwrap_or_default();
        let mut record = Deployment { replicas, nodes, ..during };
        if outcome.failures.is_empty() {
            record.unfinished = self.was_unfinished();
            // The record of a service that the run has added must be empty to be compacted.
            if record.nodes.is_empty() && record.data.is_empty() && record.replaced.is_empty() {
                record.slots.clear();
                record.disposable.clear();
            }
        }
        self.record(record).await
    }
}
