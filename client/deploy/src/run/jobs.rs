//! Reads which jobs have completed before a run.

mod adoption;
mod keys;

use std::collections::BTreeSet;
use std::time::Duration;

use api::error::Failure;
use api::types::{Deployment, JobStage, JobVersion, ReleaseId, TaskState};
use tokio::time::{Instant, sleep};

use self::keys::Keys;
use super::cluster::{Cluster, POLL};
use super::fleet::Fleet;
use super::store::ReleaseStore;
use crate::model::{
    Container, JobHistory, Kind, Project, Service, State, World, commit_versions, is_committed,
    task_state,
};
use crate::output::{all, combine};
use crate::release::Manifest;

/// The run for which the jobs are read.
pub(super) struct JobSurvey<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) fleet: &'a Fleet,
    /// The current release.
    pub(super) release: Option<&'a ReleaseId>,
    /// Whether the run deploys the versions of a saved release.
    pub(super) restores: bool,
    pub(super) is_dry_run: bool,
}

impl JobSurvey<'_> {
    /// Fills [`World::jobs`] for the `selected` services, which must be sealed.
    pub(super) async fn observe(
        &self,
        project: &Project,
        selected: &BTreeSet<String>,
        world: &mut World,
    ) -> Result<(), Failure> {
        self.finish_commit(world).await?;
        let services = selected.iter().map(|key| &project.services[key]);
        let (jobs, servers): (Vec<_>, Vec<_>) =
            services.partition(|service| may_complete(service, project));
        for server in servers {
            let others = world.job_versions(&server.key).to_vec();
            world.jobs.insert(&server.key, JobHistory { wanted: None, others });
        }
        if jobs.is_empty() {
            self.share_keys(world).await;
            return Ok(());
        }
        let keys = Keys::read(self.fleet).await?;
        for service in jobs {
            let mut versions = self.recorded(service, world, &keys).await;
            self.await_exits(service, world, &mut versions).await?;
            for version in &mut versions {
                identify(version, service, world, &keys);
            }
            mark_stopped(&versions, world);
            let wanted = JobVersion {
                id: keys.id(&service.version),
                sidecar: !service.shares.is_empty(),
                mode: service.mode(),
                ..JobVersion::default()
            };
            let mut history = JobHistory::open(versions, wanted, self.restores);
            if let Some(wanted) = &mut history.wanted {
                forget_lost_tasks(wanted, service, world);
                self.forget_doubtful_exits(wanted, service, world).await?;
            }
            self.check_keys(service, &history, &keys)?;
            world.jobs.insert(&service.key, history);
        }
        if self.is_dry_run { Ok(()) } else { keys.replicate().await }
    }

    /// Gives new managers the keys of the jobs that this run leaves out, as it gives them the releases.
    async fn share_keys(&self, world: &World) {
        let has_jobs = world.deployments.values().any(|record| !record.job_versions.is_empty());
        let replicate = async { Keys::read(self.fleet).await?.replicate().await };
        if has_jobs
            && !self.is_dry_run
            && let Err(failure) = replicate.await
        {
            self.cluster.output.warn(&failure);
        }
    }

    /// Commits the versions of a run that was interrupted just after it had recorded its release.
    async fn finish_commit(&self, world: &mut World) -> Result<(), Failure> {
        let records = world.deployments.values_mut();
        let open = Vec::from_iter(records.filter(|record| !is_committed(&record.job_versions)));
        let Some(id) = self.release.filter(|_| !open.is_empty()) else { return Ok(()) };
        // A deployment from files is the remedy for a lost release, so it must work without one.
        let Ok(manifest) = ReleaseStore(self.fleet).manifest(id).await else { return Ok(()) };
        let keys = Keys::read(self.fleet).await?;
        for Deployment { service, job_versions: versions, .. } in open {
            let saved = manifest.services.iter().find(|(key, _)| key.eq_ignore_ascii_case(service));
            let agrees_with_release = |version: &JobVersion| {
                let is_saved =
                    saved.is_some_and(|(_, own)| keys.matches(&version.id, &own.version));
                keys.can_read(&version.id) && version.current == is_saved
            };
            let mut deciding =
                versions.iter().filter(|job| job.current || job.stage == JobStage::Deployed);
            if deciding.all(agrees_with_release) {
                commit_versions(versions);
            }
        }
        Ok(())
    }

    async fn recorded(&self, service: &Service, world: &World, keys: &Keys<'_>) -> Vec<JobVersion> {
        let Some(record) = world.deployments.get(&service.key) else {
            return Vec::new();
        };
        // The counts are 0 once `down` has begun.
        if !record.job_versions.is_empty() || record.nodes.values().all(|count| *count == 0) {
            return record.job_versions.clone();
        }
        let manifest = match self.release {
            Some(id) => ReleaseStore(self.fleet).manifest(id).await.unwrap_or_default(),
            None => Manifest::default(),
        };
        let released = manifest.services.get(&service.key).map(|saved| &saved.version);
        Vec::from_iter(adoption::adopt(service, record, world, released, keys))
    }

    /// Waits for the reports on the containers that have just exited with 0.
    async fn await_exits(
        &self,
        service: &Service,
        world: &World,
        versions: &mut [JobVersion],
    ) -> Result<(), Failure> {
        let tasks = versions.iter_mut().flat_map(|version| &mut version.tasks);
        let pending = tasks.filter(|(_, task)| task.state == TaskState::Pending);
        let waits = pending.map(async |(id, task)| {
            let container = find(world, id).filter(|container| !container.parked);
            if let Some(exited) = container.filter(|found| found.state == State::Exited(0)) {
                let reported =
                    await_report(self.cluster, exited, |state| state != TaskState::Pending);
                task.state = after_exit(reported.await?, service.kind);
            }
            Ok(())
        });
        all(waits).await.map(drop)
    }

    /// Drops the completions that would remove a working server, and that may have been failures to
    /// start. A task on probation is among the recorded containers only once it has been ready.
    async fn forget_doubtful_exits(
        &self,
        wanted: &mut JobVersion,
        service: &Service,
        world: &World,
    ) -> Result<(), Failure> {
        let Some(record) = world.deployments.get(&service.key) else {
            return Ok(());
        };
        let mut own = world.all_containers().filter(|old| old.service == service.key);
        let has_working = own.any(|old| !old.is_failing());
        if !has_working || !wanted.completed().any(|(_, task)| task.on_probation) {
            return Ok(());
        }
        let has_agent_check = self.cluster.has_agent_check(&service.key).await?;
        wanted.tasks.retain(|id, task| {
            if task.state != TaskState::Completed || !task.on_probation {
                return true;
            }
            let Some(container) = find(world, id) else { return false };
            let was_ready = record.containers.values().any(|ids| ids.contains(id));
            let has_check = has_agent_check || !container.check_time.is_zero();
            (was_ready || !has_check) && container.time_to_success() >= Some(service.monitor_time())
        });
        Ok(())
    }

    /// Says so if the completed version cannot be compared with the wanted one.
    fn check_keys(
        &self,
        service: &Service,
        history: &JobHistory,
        keys: &Keys<'_>,
    ) -> Result<(), Failure> {
        let is_unknown = |version: &JobVersion| {
            (self.restores || version.stage != JobStage::Superseded)
                && version.completed().next().is_some()
                && !keys.can_read(&version.id)
        };
        let is_new = history.wanted.iter().all(|wanted| wanted.tasks.is_empty());
        if is_new && history.others.iter().any(is_unknown) {
            combine(keys.failures.clone())?;
            self.cluster.output.explain(&format!(
                "warning: {}: counts as changed and runs again, because its container is gone and \
                 no reachable manager has this user's key to its record; always deploy as one user",
                service.key
            ));
        }
        Ok(())
    }
}

/// Lets the jobs in `keys` count as changed, so that new containers replace theirs.
pub(super) fn forget_runs(keys: &BTreeSet<String>, world: &mut World) {
    // `JobSurvey` has read only the selected services.
    for wanted in world.jobs.values_mut().flat_map(|history| &mut history.wanted) {
        wanted.tasks.clear();
    }
    let inventories = world.nodes.values_mut().flat_map(|node| &mut node.inventory);
    for container in inventories.flat_map(|inventory| &mut inventory.containers) {
        if keys.contains(&container.service) {
            container.version = Some("outdated".into());
        }
    }
}

/// Whether an exit with 0 is recorded as completion. A service whose namespaces or volumes another
/// one uses is left out, because that one needs its container.
fn may_complete(service: &Service, project: &Project) -> bool {
    let policy = service.settings().restart.unwrap_or_default();
    let is_marked_server = service.deploy.failover.is_some() && !service.deploy.failover_by_default;
    let is_owner = project.services.values().any(|other| other.shares.contains(&service.key));
    let is_batch = policy.starts_with("on-failure") && !is_marked_server;
    (service.kind != Kind::Server || is_batch) && !is_owner
}

/// Gives a version the ID that this run would give it. Its containers stand in for a missing key.
fn identify(version: &mut JobVersion, service: &Service, world: &World, keys: &Keys<'_>) {
    if keys.matches(&version.id, &service.version) {
        version.id = keys.id(&service.version);
    } else if !keys.can_read(&version.id)
        && let Some(label) = version.tasks.keys().find_map(|id| find(world, id)?.version.as_ref())
    {
        version.id = keys.id(label);
    }
}

/// Drops the tasks that can no longer complete, and a global service's tasks on removed nodes.
fn forget_lost_tasks(version: &mut JobVersion, service: &Service, world: &World) {
    version.tasks.retain(|id, task| match (&task.node, task.state) {
        (node, TaskState::Completed) => node.is_some() || !service.deploy.global,
        (Some(node), _) => world.is_down(node) || find(world, id).is_some(),
        (None, _) => false,
    });
}

/// Lets the containers that have shut down cleanly count as terminated, and not as successful.
fn mark_stopped(versions: &[JobVersion], world: &mut World) {
    let inventories = world.nodes.values_mut().flat_map(|node| &mut node.inventory);
    for container in inventories.flat_map(|inventory| &mut inventory.containers) {
        let is_stopped = task_state(versions, &container.id) == Some(TaskState::Stopped);
        if is_stopped && container.state == State::Exited(0) {
            container.state = TERMINATED;
        }
    }
}

fn find<'a>(world: &'a World, short_id: &str) -> Option<&'a Container> {
    world.all_containers().find(|container| container.id.starts_with(short_id))
}

/// The state of a task that has exited with 0. Without a report, only a server is in doubt.
pub(super) fn after_exit(reported: TaskState, kind: Kind) -> TaskState {
    match reported {
        TaskState::Pending if kind != Kind::Server => TaskState::Completed,
        reported => reported,
    }
}

/// Waits for a limited time until a task's state `is_final`, and returns the last one.
pub(super) async fn await_report(
    cluster: &Cluster<'_>,
    container: &Container,
    is_final: fn(TaskState) -> bool,
) -> Result<TaskState, Failure> {
    let began = Instant::now();
    loop {
        let state = read_report(cluster, container).await?;
        if is_final(state) || began.elapsed() >= REPORT_TIMEOUT {
            return Ok(state);
        }
        sleep((began.elapsed() / 2).max(POLL)).await;
    }
}

pub(super) async fn read_report(
    cluster: &Cluster<'_>,
    container: &Container,
) -> Result<TaskState, Failure> {
    let records = cluster.retry(|| cluster.agent.project(cluster.project)).await?.deployments;
    let own = records.iter().find(|record| record.service.eq_ignore_ascii_case(&container.service));
    Ok(own.and_then(|record| task_state(&record.job_versions, &container.id)).unwrap_or_default())
}

/// The state of a process that SIGTERM has ended.
const TERMINATED: State = State::Exited(143);
/// How long an agent may take to report an exit.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
