//! Follows the jobs that complete during a run, and commits their versions at its end.

mod sidecars;

use api::error::Failure;
use api::types::{Deployment, JobStage, JobVersion, ReleaseId, TaskState};
use tokio::sync::OnceCell;

use super::cluster::Cluster;
use super::context::Run;
use super::jobs::{after_exit, await_report, read_report};
use super::prepared::Prepared;
use super::store::ReleaseStore;
use crate::model::{Container, Kind, commit_versions, keep_completions, task_state};
use crate::release::Manifest;

impl Run<'_> {
    /// Whether the record lists a container of the wanted version, so that it may complete.
    pub(super) fn is_task(&self, container: &Container) -> bool {
        let jobs = self.jobs.borrow();
        let history = jobs.get(&container.service);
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
        if let Some(history) = self.jobs.borrow_mut().get_mut(&container.service) {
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

/// Commits the versions of the jobs that a run has deployed or removed, once its release is recorded.
/// Forgets the removed jobs that none of the `releases` has.
pub(super) async fn commit_jobs(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    releases: &[ReleaseId],
) -> Result<(), Failure> {
    let Prepared { world, fleet, scope, project, .. } = prepared;
    let has_jobs = world.jobs.values().any(|history| history.wanted.is_some())
        || world.deployments.values().any(|record| !record.job_versions.is_empty());
    if scope.local_only || !has_jobs {
        return Ok(());
    }
    let prunes = scope.prune && scope.services.is_empty();
    let is_undefined =
        |name: &str| !project.defined.iter().any(|key| key.eq_ignore_ascii_case(name));
    let manifests = OnceCell::new();
    let store = ReleaseStore(fleet);
    for stored in cluster.retry(|| cluster.agent.project(cluster.project)).await?.deployments {
        let mut record = stored.clone();
        let versions = &mut record.job_versions;
        let is_selected = world.jobs.contains_key(&stored.service);
        if is_selected {
            commit_versions(versions);
        } else if prunes && stored.nodes.is_empty() && is_undefined(&stored.service) {
            keep_completions(versions);
            commit_versions(versions);
        }
        let is_removed = !is_selected
            && !versions.is_empty()
            && versions.iter().all(|job| job.stage == JobStage::Superseded);
        if is_removed {
            let manifests = manifests.get_or_init(|| store.manifests(releases)).await;
            if !may_be_released(manifests, &stored.service) {
                versions.clear();
            }
        }
        let is_job = world.jobs.get(&stored.service).is_some_and(|job| job.wanted.is_some());
        if is_job && lacks_room_for_tasks(&stored) {
            cluster.output.explain(&format!(
                "warning: {}: has too many replicas to record all completions, so some may run \
                 again; split it into services of at most {} replicas",
                stored.service,
                JobVersion::MAX_TASKS
            ));
        }
        if record != stored {
            cluster.record(&record).await?;
        }
    }
    Ok(())
}

/// Whether the agent has cut or dropped the tasks of a deployed job, to make its record fit.
fn lacks_room_for_tasks(stored: &Deployment) -> bool {
    let replicas: usize = stored.nodes.values().map(|count| *count as usize).sum();
    replicas > JobVersion::MAX_TASKS || replicas > 0 && stored.job_versions.is_empty()
}

/// Whether one of the releases has the service, or cannot be read.
fn may_be_released(manifests: &[Option<Manifest>], name: &str) -> bool {
    manifests.iter().any(|manifest| {
        manifest
            .as_ref()
            .is_none_or(|saved| saved.services.keys().any(|key| key.eq_ignore_ascii_case(name)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_and_dropped_tasks_are_noticed() {
        for (replicas, versions, expected) in
            [(0, 0, false), (250, 1, false), (251, 1, true), (1, 0, true)]
        {
            let stored = Deployment {
                nodes: [("h1".into(), replicas), ("h2".into(), replicas)].into(),
                job_versions: vec![JobVersion::default(); versions],
                ..Deployment::default()
            };
            assert_eq!(lacks_room_for_tasks(&stored), expected, "{stored:?}");
        }
    }
}
