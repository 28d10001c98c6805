//! Undoes the update of one service: its steps, its definition and its record.

use api::error::Failure;
use api::types::{Deployment, ServiceRequest};

use super::context::ServiceRollback;
use super::outcome::Outcome;
use super::steps::{Reversal, Survivor, revert_all};
use super::switch::switch_back;
use super::undo::stays;
use crate::model::{Container, New, State};
use crate::output::all;
use crate::plan::data::known_paths;
use crate::run::definitions::{Transition, clients_of, without_switch};
use crate::run::update::{Phase, StepState, Task};

impl<'a> ServiceRollback<'_, 'a> {
    /// Undoes one failed step, and returns whether it is abandoned. If its new container stays, or
    /// the undo fails, the step remains a part of the update.
    pub(super) async fn abandon(&self, task: &Task<'a>) -> bool {
        let mut reversal = Reversal::new(self, task, task.state());
        let abandoned = |revived| StepState::Abandoned { new: task.replica(), revived };
        // The steps that fail meanwhile must count this one.
        task.set_state(abandoned(None));
        let reverted = async {
            self.update.undrain_standbys().await?;
            reversal.survey().await?;
            reversal.revert().await
        };
        let after = match reverted.await {
            Ok(Survivor::Old) => abandoned(None),
            Ok(Survivor::Earlier(id)) => abandoned(Some(id)),
            Ok(Survivor::New { .. }) | Err(_) => reversal.state,
        };
        task.set_state(after);
        task.is_abandoned()
    }

    /// Undoes all steps, and leaves a definition that suits the remaining containers.
    pub(super) async fn revert(&self, outcome: &mut Outcome) -> Result<(), Failure> {
        let Self { update, run, plan, .. } = self;
        let has_begun = update.phase() != Phase::Pending;
        // The old standbys may be listed only once they are on the active networks.
        if let (Some(definitions), Some(forward)) = (&run.definitions, update.transition())
            && has_begun
        {
            definitions.activate_shared(forward).await?;
        }
        if has_begun && plan.changes_failover() {
            update.announce_rollback().await?;
        }
        let mut tasks = Vec::new();
        for task in update.active_tasks() {
            if self.stop_stranded_sidecar(task).await? || has_begun {
                tasks.push(task);
            }
        }
        let mut steps =
            Vec::from_iter(tasks.iter().map(|task| Reversal::new(self, task, task.state())));
        all(steps.iter_mut().map(Reversal::survey)).await?;
        let Some(forward) = update.transition().filter(|_| has_begun) else {
            outcome.add(revert_all(&steps).await);
            return Ok(());
        };
        let new = if steps.iter().all(|step| step.kept.is_none()) {
            with_old_lists(forward, &tasks)
        } else {
            forward.new.clone()
        };
        let transition = Transition { new: &new, ..forward };
        if update.phase() == Phase::Switched {
            switch_back(self, transition, &steps, outcome).await?;
        } else {
            if !transition.changes_contract() {
                run.define(&transition.both()).await?;
            }
            update.undrain_standbys().await?;
            outcome.add(revert_all(&steps).await);
            if update.has_switched_standbys() && self.definition_after(outcome).await.is_none() {
                update.switch_to_old(transition).await?;
            }
        }
        if let Some(definitions) = run.definitions.as_ref().filter(|_| outcome.failures.is_empty())
        {
            definitions.activate_version(transition, transition.old).await?;
        }
        let was_unpinned = transition.old.one_replica && !transition.new.one_replica;
        if was_unpinned && outcome.failures.is_empty() {
            run.define_on(&without_switch(transition.old), self.old_pin()).await?;
        }
        Ok(())
    }

    /// The definition that the remaining containers need, if it is not the saved one. Each step of
    /// the rollback leaves one that suits them, so an unfinished rollback keeps the live one.
    pub(super) async fn definition_after(&self, outcome: &Outcome) -> Option<ServiceRequest> {
        let Self { update, run, plan, .. } = self;
        let definitions = run.definitions.as_ref()?;
        let key = &plan.key;
        let has_started_one = |task: &Task<'a>| {
            stays(task.step)
                && task.replica().is_some_and(|new| !new.was_started() && !new.is_pending())
        };
        let kept = outcome.kept_count;
        if kept > 0 && kept == outcome.failures.len() && kept >= update.old().count() {
            let wanted = definitions.wanted.get(key).cloned()?;
            // The old standbys are listed until the end of the run.
            return Some(match update.transition() {
                Some(forward) => forward.on_shared_networks(wanted),
                None => wanted,
            });
        }
        // One definition cannot serve both contracts, so it goes to the version that works.
        if let Some(switch) =
            update.switch().filter(|_| kept > 0 && update.old().all(Container::is_failing))
        {
            return Some(switch.only_new());
        }
        // The weights of an interrupted switch keep traffic from a standby of the old contract.
        let is_left_behind = |standby: &Container| {
            standby.state == State::Running && update.has_left_behind(standby)
        };
        if plan.standbys.old().any(is_left_behind) {
            return definitions.live(key).await;
        }
        let is_undone = outcome.failures.is_empty() && !update.tasks.iter().any(has_started_one);
        if is_undone || kept == 0 && update.transition().is_none() {
            return None;
        }
        match update.transition() {
            Some(forward) if outcome.failures.is_empty() && !forward.changes_contract() => {
                Some(with_first_lists(forward))
            }
            _ => definitions.live(key).await,
        }
    }

    /// Stops an old container that runs in the namespaces of a stopped one, so that the rollback
    /// starts it again. Returns whether it did.
    async fn stop_stranded_sidecar(&self, task: &Task<'a>) -> Result<bool, Failure> {
        let Some(old) = &task.step.old else { return Ok(false) };
        // An earlier stop of the sidecar itself may have failed.
        if self.run.stopped.borrow().is_disjoint(&old.shares) {
            return Ok(false);
        }
        task.displace_old();
        self.run.park(old).await.map(|()| true)
    }

    /// Restores the counts, unless new containers are kept. The record keeps the nodes on which
    /// the run may have written data.
    pub(super) async fn restore_deployment(&self, outcome: &Outcome) -> Result<(), Failure> {
        let Self { update, run, .. } = self;
        if run.definitions.is_none() || update.phase() == Phase::Pending {
            return Ok(());
        }
        let during = if outcome.failures.is_empty() {
            update.record_without_new_replicas()
        } else {
            update.interim_record()
        };
        if outcome.kept_count > 0 {
            return update.record(during).await;
        }
        let saved = run.prepared.world.deployments.get(&during.service);
        let Deployment { replicas, nodes, data, stored_values, .. } =
            saved.cloned().unwrap_or_default();
        let mut record = Deployment { replicas, nodes, ..during };
        if outcome.failures.is_empty() {
            record.unfinished = update.was_unfinished();
            record.stored_values = stored_values;
            let created = Vec::from_iter(update.tasks.iter().filter_map(Task::replica));
            record.data.retain(|node, _| {
                data.contains_key(node) || created.iter().any(|new| new.container.node == *node)
            });
            // The user may delete or rename what only the failed containers have mounted.
            record.data_paths = known_paths(saved).filter(|_| !record.data.is_empty());
            // The record of a service that the run has added must be empty to be compacted.
            if record.nodes.is_empty() && record.data.is_empty() && record.replaced.is_empty() {
                record.slots.clear();
                record.disposable.clear();
            }
        }
        update.record(record).await
    }
}

/// The old definition, for the containers of an earlier run that this one has started. They keep an
/// allow list that only the files have.
fn with_first_lists(forward: Transition<'_>) -> ServiceRequest {
    let Transition { old, new, .. } = forward;
    ServiceRequest {
        allow_to: old.allow_to.as_ref().or(new.allow_to.as_ref()).cloned(),
        allow_from: old.allow_from.as_ref().or(new.allow_from.as_ref()).cloned(),
        ..old.clone()
    }
}

/// The new definition with the old allow lists. The old containers need their own destinations to
/// become healthy, and their own clients.
fn with_old_lists(forward: Transition<'_>, tasks: &[&Task<'_>]) -> ServiceRequest {
    let mut new = forward.new.clone();
    // A lifted list is retained only for the containers that this run has created.
    let may_lift = !tasks.iter().any(|task| matches!(task.step.new, Some(New::Existing(_))));
    if may_lift || forward.old.allow_to.is_some() {
        new.allow_to.clone_from(&forward.old.allow_to);
    }
    if may_lift || forward.old.allow_from.is_some() {
        new.allow_from = clients_of(forward.old, forward.new);
    }
    new
}
