//! Follows the jobs that complete during a run, and forgets those that no release needs.

mod sidecars;

use std::collections::BTreeSet;

use api::error::Failure;
use api::types::{Deployment, JobStage, ReleaseId, TaskState};

use super::cluster::Cluster;
use super::context::Run;
use super::jobs::{after_exit, await_report, read_report};
use super::prepare::Prepared;
use super::store::ReleaseStore;
use crate::model::{Container, Kind, task_state};

impl Run<'_> {
    /// Whether the record lists a container of the wanted version, so that it may complete.
    pub(super) fn is_task(&self, container: &Container) -> bool {
        let jobs = self.jobs.borrow();
        let history = jobs.get(&container.service.to_lowercase());
        history.is_some_and(|history| history.state(container).is_some())
    }

    /// Waits for the report on a task that has exited with 0, or that is gone. `kind` is `None` if
    /// the exit code is unknown. Returns whether the task has completed.
    pub(super) async fn confirm_completion(
        &self,
        container: &Container,
        kind: Option<Kind>,
    ) -> Result<bool, Failure> {
        // A report of a stop may be about the container's previous start.
        let is_final = |state| state == TaskState::Completed;
        let reported = await_report(self.cluster, container, is_final).await?;
        let state = kind.map_or(reported, |kind| after_exit(reported, kind));
        if let Some(history) = self.jobs.borrow_mut().get_mut(&container.service.to_lowercase()) {
            history.list(container, state);
        }
        Ok(state == TaskState::Completed)
    }

    /// Whether an old container has completed, perhaps since the run began.
    pub(super) async fn has_completed(&self, old: &Container) -> bool {
        match task_state(self.prepared.world.job_versions(&old.service), old.task_id()) {
            None => false,
            Some(TaskState::Completed) => true,
            Some(_) => matches!(read_report(self.cluster, old).await, Ok(TaskState::Completed)),
        }
    }
}

/// Forgets the completions of the removed services that none of the `releases` has.
pub(super) async fn forget_removed(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    releases: &[ReleaseId],
) -> Result<(), Failure> {
    let Prepared { world, fleet, scope, .. } = prepared;
    let is_unselected = |record: &Deployment| {
        !record.job_versions.is_empty() && !world.jobs.contains_key(&record.service)
    };
    if scope.local_only || !world.deployments.values().any(is_unselected) {
        return Ok(());
    }
    let manifests = ReleaseStore(fleet).manifests(releases).await;
    let Some(manifests) = Option::<Vec<_>>::from_iter(manifests) else { return Ok(()) };
    let released = manifests.iter().flat_map(|manifest| manifest.services.keys());
    let released = BTreeSet::from_iter(released.map(|key| key.to_lowercase()));
    for record in cluster.retry(|| cluster.agent.project(cluster.project)).await?.deployments {
        let is_removed = record.job_versions.iter().all(|job| job.stage == JobStage::Superseded);
        if is_unselected(&record) && is_removed && !released.contains(&record.service) {
            cluster.record(&Deployment { job_versions: Vec::new(), ..record }).await?;
        }
    }
    Ok(())
}
