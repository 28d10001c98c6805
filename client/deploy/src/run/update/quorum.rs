//! Replaces the replicas of a service that has a quorum and stops first. Each batch is chosen from
//! the health that the replicas have at that moment.

use std::time::Duration;

use api::error::Failure;
use compose::OnFailure;

use super::{Task, Update};
use crate::output::all;
use crate::run::quorum::QuorumGuard;

impl<'a> Update<'a> {
    /// Brings up the tasks in `first`, which stop nothing, and then those in `pending`. If the
    /// quorum permits no further step, it sets [`Update::halt`] and leaves the rest.
    pub(super) async fn replace_within_quorum<'t>(
        &'t self,
        mut guard: QuorumGuard<'a>,
        mut first: Vec<&'t Task<'a>>,
        mut pending: Vec<&'t Task<'a>>,
    ) -> Result<(), Failure> {
        if !first.is_empty() && guard.survey().await.is_ok_and(|all| all.count_healthy() == 0) {
            first.append(&mut pending);
        }
        self.each(first, |task| self.bring_up(task)).await?;
        let planned = guard.quorum.replicas;
        while !pending.is_empty() {
            let started = self.tasks.iter().filter_map(Task::replica);
            let completed = started.filter(|new| new.has_completed()).count();
            guard.quorum.replicas = planned.saturating_sub(completed);
            let old = |task: &&Task<'a>| task.unparked_old();
            let batch = guard.await_batch(self.run, &mut pending, old, self.batch_size()).await;
            let mut batch = match batch {
                Ok(batch) => batch,
                Err(refusal) => return self.halt_or_fail(&guard, refusal).await,
            };
            if !self.replace_batch(&guard, &batch).await? {
                batch.retain(|task| !task.is_abandoned());
                pending.splice(..0, batch);
            } else if !pending.is_empty() {
                self.run.pause(self.service.deploy.update.delay).await?;
            }
        }
        Ok(())
    }

    /// Returns `false`, with the old containers back in service, if another replica has failed
    /// during their drain.
    async fn replace_batch(
        &self,
        guard: &QuorumGuard<'a>,
        batch: &[&Task<'a>],
    ) -> Result<bool, Failure> {
        let tasks = || batch.iter().copied().filter(|task| !task.is_abandoned());
        self.each(tasks(), |task| async move {
            self.create(task).await?;
            self.park_standbys(task).await?;
            self.drain_old(task).await
        })
        .await?;
        let stopping = Vec::from_iter(tasks().filter_map(Task::unparked_old));
        if guard.check(&stopping).await.is_err() {
            let drained = stopping.iter().filter(|old| !old.draining);
            all(drained.map(|old| self.run.cluster.set_draining(old, false))).await?;
            return Ok(false);
        }
        self.each(tasks(), |task| async move {
            if let Some(old) = task.unparked_old() {
                self.run.park(old).await?;
            }
            self.start_until_ready(task).await
        })
        .await?;
        Ok(true)
    }

    /// Halts the update, because a rollback would stop healthy replicas too. If all new containers
    /// have failed, it stops none, and the update fails as usual.
    async fn halt_or_fail(&self, guard: &QuorumGuard<'a>, refusal: Failure) -> Result<(), Failure> {
        self.run.proceed()?;
        let replacements = self.active_tasks().filter(|task| task.step.old.is_some());
        let replacements = Vec::from_iter(replacements.filter_map(Task::replica));
        if self.service.deploy.update.on_failure == OnFailure::Rollback
            && let Ok(survey) = guard.survey().await
            && !replacements.iter().any(|new| survey.is_healthy(&new.container))
        {
            all(replacements.iter().map(|new| new.wait_until(self.goal(Duration::ZERO)))).await?;
        }
        self.halt.replace(Some(refusal));
        Ok(())
    }
}
