//! The steps of `overlayd volume move` around the plan that starts the services on the new node.
//!
//! | Step | What any later deployment does after a kill |
//! |---|---|
//! | Mark the new volumes as incomplete, stop the containers, copy and verify | It uses the original. |
//! | Commit: one write marks the original as old, and names the pending move | It uses the copy. |
//! | Rewrite each service's record, run the plan, and clear the pending move | It uses the copy. |

mod capacity;
mod copier;
mod partial_adoption;
mod passes;

use std::cell::{Cell, OnceCell};

use api::error::Failure;
use api::text::some_of;
use api::types::{DataMoves, Deployment, PendingMove};

use self::copier::Copier;
pub(super) use self::copier::stop_helpers;
pub(super) use self::partial_adoption::stop_if_slots_are_lost;
use super::cluster::Cluster;
use super::context::Run;
use super::fleet::Fleet;
use super::quorum::check_move;
use super::rollback::restore;
use super::update::{Ending, Update};
use crate::model::{DataMove, ServiceName, State, World, add_ids};
use crate::output::{all, caused, combine, wrap};
use crate::plan::data_move::ADOPT_HINT;

const RERUN: &str = "correct the cause, and run the command again";

/// One attempt at a move.
pub(super) struct Mover<'a> {
    run: &'a Run<'a>,
    planned: &'a DataMove,
    copier: Copier<'a>,
    /// The last stage that may have taken effect.
    stage: Cell<Stage>,
    /// The digest of the verified copy.
    fingerprint: OnceCell<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Checking,
    Copying,
    Stopped,
    Committed,
}

/// Refuses data that other containers use, that is not in a plain volume, or whose copy is missing.
pub(super) async fn check(fleet: &Fleet, planned: &DataMove) -> Result<(), Failure> {
    let source = fleet.host(&planned.route.from)?;
    let target = fleet.host(&planned.route.to)?;
    for (host, names) in
        [(source, &planned.originals), (target, &(&planned.copied | &planned.adopted))]
    {
        for (name, volume) in host.volumes().await?.iter().filter(|(name, _)| names.contains(*name))
        {
            let mut others = volume.users.iter();
            if let Some(other) = others.find(|user| {
                planned.containers.iter().chain(&planned.leftovers).all(|own| own.id != user.id)
            }) {
                return Err(Failure::new(format!("cannot move {name}"))
                    .because_of(format!(
                        "the container {} on {} mounts it too, and would not move",
                        other.name, host.name
                    ))
                    .hint("remove that container first"));
            }
        }
        let volumes =
            host.inspect_volumes(&planned.copied).await.map_err(host.cannot("inspect volumes"))?;
        // Both hosts may see the same storage, which a copy would destroy.
        if volumes.iter().any(|volume| volume.driver != "local" || !volume.options.is_empty()) {
            return Err(Failure::new(format!(
                "cannot copy {}",
                some_of(&Vec::from_iter(&planned.copied))
            ))
            .because_of(format!("a volume on {} has a driver or driver options", host.name))
            .hint(ADOPT_HINT));
        }
    }
    for path in planned.adopted.iter().filter(|name| name.starts_with('/')) {
        if target.lacks(path).await.map_err(target.cannot(&format!("look for {path}")))? {
            return Err(Failure::new(format!("{} has no {path}", target.name)).hint(ADOPT_HINT));
        }
    }
    Ok(())
}

/// Records `world`, the result of `planned`. The caller must have removed the move's `leftovers`,
/// because a container counts as a replica again once its volume is no longer marked as old.
async fn commit(cluster: &Cluster<'_>, world: &World, planned: &DataMove) -> Result<(), Failure> {
    cluster.record_moves(&world.moves).await?;
    for name in planned.records.keys() {
        cluster.record(&world.deployments[name]).await?;
    }
    Ok(())
}

impl<'a> Mover<'a> {
    /// Stops the services, and makes a verified copy the current one. A failure is undone.
    pub(super) async fn switch(run: &'a Run<'a>, planned: &'a DataMove) -> Result<Self, Failure> {
        let copier = Copier::new(&run.prepared.fleet, planned, run.output)?;
        let mover = Self {
            run,
            planned,
            copier,
            stage: Stage::Checking.into(),
            fingerprint: OnceCell::new(),
        };
        match mover.copy_and_commit().await {
            Ok(()) => Ok(mover),
            Err(cause) => Err(mover.undo(cause).await),
        }
    }

    async fn copy_and_commit(&self) -> Result<(), Failure> {
        let Self { run, planned, copier, stage, .. } = self;
        all(planned.leftovers.iter().map(|old| run.remove(old))).await?;
        let copies = !planned.copied.is_empty();
        if copies {
            copier.start().await?;
            stage.set(Stage::Copying);
            run.cluster.record_moves(&planned.while_copying()).await?;
            run.cluster.settle().await?;
            copier.create_volumes().await?;
            copier.copy_ahead().await?;
        }
        // A replica may have failed during the copy.
        Box::pin(check_move(run.cluster, run.prepared)).await?;
        stage.set(Stage::Stopped);
        self.unlist_originals().await?;
        run.cluster.confirm_records(&planned.route.from).await?;
        all(planned.containers.iter().map(|old| run.drain(old))).await?;
        for old in planned.containers.iter().rev() {
            run.park(old).await?;
        }
        if copies {
            let fingerprint = copier.copy_and_verify().await?;
            self.fingerprint.get_or_init(|| fingerprint);
        }
        stage.set(Stage::Committed);
        commit(run.cluster, &run.prepared.world, planned).await?;
        // The decision must outlast this manager before the copy gets its first write.
        all([&planned.route.from, &planned.route.to].map(|node| run.cluster.confirm_records(node)))
            .await?;
        run.cluster.settle().await
    }

    /// Records the old placement without its containers, so that no agent starts one of them.
    async fn unlist_originals(&self) -> Result<(), Failure> {
        for saved in self.planned.records.values() {
            let mut record = Deployment { unfinished: true, ..saved.clone() };
            self.planned.unlist(&mut record);
            self.run.cluster.record(&record).await?;
        }
        Ok(())
    }

    /// Removes the old containers and the helpers, once the services may have run on the new node.
    pub(super) async fn finish(&self) -> Result<(), Failure> {
        let Self { run, planned, .. } = self;
        let PendingMove { from, to, .. } = &planned.route;
        let stopped = self.copier.stop().await;
        all(planned.containers.iter().map(|old| run.remove(old))).await?;
        // The plan has no step for a job.
        let state = run.cluster.retry(|| run.cluster.agent.project(run.cluster.project)).await?;
        for mut record in state.deployments {
            if planned.records.contains_key(&record.service) && record.replaced.remove(from) {
                run.cluster.record(&record).await?;
            }
        }
        run.cluster.record_moves(&DataMoves { pending: None, ..planned.committed() }).await?;
        for name in &planned.originals {
            let line = if planned.copied.contains(name) {
                format!("{name} is on {to}. The old copy stays on {from} until you delete it.")
            } else {
                format!(
                    "{name} on {from} is marked as old. Do not delete it if {to} uses the same storage."
                )
            };
            run.output.answer(&line);
        }
        stopped
    }

    /// Handles a failure of the plan. The original restarts only if the copy has had no writer.
    pub(super) async fn recover(&self, updates: &[&Update<'_>], cause: Failure) -> Failure {
        let PendingMove { from, to, .. } = &self.planned.route;
        if from != to && self.discard_if_never_started(updates).await.unwrap_or(false) {
            return self.undo(cause).await;
        }
        let concluded = all(updates.iter().map(|update| update.conclude(Ending::Pause))).await;
        let mut failure =
            caused(format!("the data is on {to} now, but its services are not ready"), cause);
        if let Err(left) = concluded.and(self.finish().await) {
            failure = failure.because_of(format!("while cleaning up: {left}"));
        }
        failure.hint(format!(
            "{RERUN}; the copy may have new writes, so only another move returns to {from}"
        ))
    }

    /// Removes the new containers if Docker confirms that none has started, and returns whether it did.
    async fn discard_if_never_started(&self, updates: &[&Update<'_>]) -> Result<bool, Failure> {
        let PendingMove { to, services, .. } = &self.planned.route;
        let mut existing = self.run.prepared.fleet.host(to)?.all_containers().await?;
        existing.retain(|container| services.contains(&*ServiceName::new(&container.service)));
        let mut created =
            updates.iter().flat_map(|update| &update.tasks).filter_map(|task| task.replica());
        let is_known = created.all(|new| {
            new.container.node != *to
                || existing.iter().any(|container| container.id == new.container.id)
        });
        // The slots that were there before do not mount the copy.
        let world = &self.run.prepared.world;
        existing.retain(|container| {
            container.parked || world.all_containers().all(|sibling| sibling.id != container.id)
        });
        if !is_known || existing.iter().any(|container| container.state != State::Created) {
            return Ok(false);
        }
        all(existing.iter().map(|new| self.run.remove(new))).await?;
        // Docker may still have been carrying out a start that had timed out.
        match self.fingerprint.get() {
            Some(verified) => Ok(self.copier.fingerprint_of_copy().await? == *verified),
            None => Ok(true),
        }
    }

    async fn undo(&self, cause: Failure) -> Failure {
        let result = self.restore_originals().await;
        let mut cleaned = self.copier.stop().await;
        if result.is_ok() && self.stage.get() >= Stage::Copying {
            cleaned = cleaned.and(self.delete_copy().await);
        }
        if let Err(failure) = cleaned {
            self.run.output.warn(&failure);
        }
        let from = &self.planned.route.from;
        match result {
            Ok(()) => wrap(
                format!("the move failed and was rolled back, so the data stays on {from}"),
                cause,
                RERUN,
            ),
            Err(left) => {
                wrap("the move failed, and its services may be stopped".into(), cause, RERUN)
                    .because_of(format!("in the rollback: {left}"))
            }
        }
    }

    async fn delete_copy(&self) -> Result<(), Failure> {
        self.copier.remove_volumes().await?;
        let mut moves = self.planned.before.clone();
        let DataMove { route, copied, .. } = self.planned;
        copied.iter().for_each(|name| moves.unmark(&route.to, name));
        moves.unclaimed.retain(|volume| volume.node != route.to || !copied.contains(&volume.name));
        self.run.cluster.record_moves(&moves).await
    }

    async fn restore_originals(&self) -> Result<(), Failure> {
        let Self { run, planned, .. } = self;
        let from = &planned.route.from;
        if self.stage.get() < Stage::Stopped {
            return Ok(());
        }
        if self.stage.get() == Stage::Committed {
            // The old records still follow the pending move, until the second write undoes it.
            self.unlist_originals().await?;
            run.cluster.record_moves(&planned.while_copying()).await?;
            run.cluster.settle().await?;
        }
        let mut failures = Vec::new();
        for old in &planned.containers {
            let service = run.prepared.project.services.get(&old.service);
            let kind = service.map(|service| service.kind).unwrap_or_default();
            failures.extend(restore(run, old, kind, true).await.err());
        }
        combine(failures)?;
        let existing = run.prepared.fleet.host(from)?.all_containers().await?;
        for (name, saved) in &planned.records {
            let mut record = saved.clone();
            let mut own = existing.clone();
            own.retain(|container| {
                container.service.eq_ignore_ascii_case(name) && !container.parked
            });
            record.containers.remove(from);
            add_ids(&mut record.containers, &own);
            run.cluster.record(&record).await?;
        }
        Ok(())
    }
}
