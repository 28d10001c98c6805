//! Undoes an update that has changed the contract. No definition suits both versions, so the service
//! returns to the old one as a whole, unless none of its old containers works.

use api::error::Failure;

use super::containers::restore;
use super::steps::{Outcome, WAS_FAILING, did_not_return};
use crate::concurrent::join_all;
use crate::model::Container;
use crate::output::{all, combine};
use crate::run::definitions::Transition;
use crate::run::update::{Task, Update};

impl<'a> Update<'a> {
    /// `fixes` has the working new container of each task whose old one was failing.
    pub(super) async fn switch_back(
        &self,
        transition: Transition<'_>,
        tasks: &[&Task<'a>],
        fixes: Vec<Option<Container>>,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let run = self.run;
        if fixes.iter().any(Option::is_some) && self.old().all(Container::is_failing) {
            self.keep_all(tasks, fixes, WAS_FAILING, outcome).await;
            return Ok(());
        }
        if self.plan.stop_first.is_some() {
            return self.switch_back_stop_first(transition, tasks, outcome).await;
        }
        self.admit_old_containers(transition).await?;
        self.undrain_standbys().await?;
        let started = join_all(tasks.iter().map(|task| self.restore_old(task, false))).await;
        if let Some(failure) = total_failure(&started) {
            let working = all(tasks.iter().map(|task| self.proven_new(task))).await?;
            if working.iter().any(Option::is_some) {
                self.keep_all(tasks, working, &did_not_return(failure), outcome).await;
                return Ok(());
            }
        }
        run.cluster.settle().await?;
        self.switch_to_old(transition).await?;
        let back = tasks.iter().zip(&started).filter(|(_, result)| result.is_ok());
        all(back.map(|(task, _)| self.restore_old(task, true))).await?;
        outcome.failures.extend(started.into_iter().filter_map(Result::err));
        let drain = self.service.deploy.drain.unwrap_or_default();
        run.cluster.await_proxies(drain.max(transition.dns_delay())).await?;
        match &run.definitions {
            Some(all) if all.moves_with_others(&self.plan.key).await => {
                outcome.has_deferred_removal = true;
                Ok(())
            }
            _ => self.discard_all_new().await,
        }
    }

    pub(super) async fn discard_all_new(&self) -> Result<(), Failure> {
        all(self.tasks.iter().map(|task| self.discard_new(task))).await.map(drop)
    }

    /// Starts the standbys that this run has stopped, without traffic. The switch would make them
    /// idle, and the run after a killed one would not know that they had served.
    async fn restart_standbys(
        &self,
        transition: Transition<'_>,
        tasks: &[&Task<'a>],
    ) -> Result<(), Failure> {
        if tasks.iter().all(|task| self.parked_standbys(task).is_empty()) {
            return Ok(());
        }
        self.admit_old_containers(transition).await?;
        // The restoration after the switch tries again, and reports a failure.
        join_all(tasks.iter().map(|task| self.restore_standbys(task, false))).await;
        Ok(())
    }

    async fn switch_back_stop_first(
        &self,
        transition: Transition<'_>,
        tasks: &[&Task<'a>],
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let run = self.run;
        let fallbacks = all(tasks.iter().map(|task| self.stand_down_new(task))).await?;
        self.restart_standbys(transition, tasks).await?;
        self.switch_to_old(transition).await?;
        self.undrain_standbys().await?;
        let restored = join_all(tasks.iter().map(|task| self.restore_old(task, true))).await;
        let parked = || fallbacks.iter().flatten();
        if let Some(failure) = total_failure(&restored).filter(|_| parked().next().is_some()) {
            all(tasks.iter().map(|task| self.set_aside_old(task))).await?;
            let forward = self.transition().unwrap_or(transition);
            self.switch_to_new(forward).await?;
            let restarted = all(parked().map(|new| restore(run, new, self.service.kind, false)));
            outcome.failures.extend(restarted.await.err());
            self.keep_all(tasks, fallbacks, &did_not_return(failure), outcome).await;
            return Ok(());
        }
        let removed = all(parked().map(|new| run.remove(new))).await;
        combine(restored.into_iter().filter_map(Result::err).chain(removed.err()).collect())
    }

    /// Keeps the `working` new container of each task, and removes the other new ones.
    async fn keep_all(
        &self,
        tasks: &[&Task<'a>],
        working: Vec<Option<Container>>,
        reason: &str,
        outcome: &mut Outcome,
    ) {
        let results = tasks.iter().zip(working).map(|(task, new)| async move {
            match new {
                Some(new) => self.keep(task, new, reason.to_owned()).await,
                None => self.discard_new(task).await.map(|()| None),
            }
        });
        join_all(results).await.into_iter().for_each(|result| outcome.add(result));
    }
}

/// Returns an error of the restorations, if none of them has brought a working container back.
fn total_failure(restored: &[Result<bool, Failure>]) -> Option<&Failure> {
    let failure = restored.iter().find_map(|result| result.as_ref().err());
    failure.filter(|_| !restored.iter().any(|result| matches!(result, Ok(true))))
}
