//! Which containers of a service have completed, by version, and how a run changes that.

use std::collections::BTreeMap;
use std::time::Duration;

use api::types::{JobStage, JobTask, JobVersion, TaskState};

use super::{Container, State};

/// Tasks by short container ID.
pub(crate) type Tasks = BTreeMap<String, JobTask>;

/// The `job_versions` of one service's record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JobHistory {
    /// The version that the run deploys, unless its containers cannot complete.
    pub(crate) wanted: Option<JobVersion>,
    /// The other versions, oldest first.
    pub(crate) others: Vec<JobVersion>,
}

impl JobHistory {
    /// Finds the `wanted` version among the `recorded` ones, or adds it. A superseded version
    /// counts only if the run `restores` a release: a change back in the files is a change too.
    pub(crate) fn open(mut recorded: Vec<JobVersion>, wanted: JobVersion, restores: bool) -> Self {
        let candidates = recorded.iter().enumerate().filter(|(_, version)| {
            version.id == wanted.id && (restores || version.stage != JobStage::Superseded)
        });
        let best = candidates.max_by_key(|(_, version)| version.completed().count());
        let wanted = match best.map(|(index, _)| index) {
            Some(index) => JobVersion { mode: wanted.mode, ..recorded.remove(index) },
            None => wanted,
        };
        recorded.retain(|version| version.stage == JobStage::Deployed || !version.tasks.is_empty());
        keep_latest(&mut recorded, JobStage::Attempted);
        Self { wanted: Some(wanted), others: recorded }
    }

    /// The versions to record.
    pub(crate) fn versions(&self) -> Vec<JobVersion> {
        self.others.iter().chain(&self.wanted).cloned().collect()
    }

    /// The state of a container of the wanted version, if it is listed.
    pub(crate) fn state(&self, container: &Container) -> Option<TaskState> {
        Some(self.wanted.as_ref()?.tasks.get(&container.short_id())?.state)
    }

    /// Lists a container of the wanted version.
    pub(crate) fn list(&mut self, container: &Container, state: TaskState) {
        if let Some(wanted) = &mut self.wanted {
            let task = wanted.tasks.entry(container.short_id()).or_default();
            *task = JobTask { on_probation: task.on_probation, ..container.as_task(state) };
        }
    }

    pub(crate) fn is_on_probation(&self, container: &Container) -> bool {
        let task = self.wanted.as_ref().and_then(|wanted| wanted.tasks.get(&container.short_id()));
        task.is_some_and(|task| task.on_probation)
    }

    /// Notes that a listed container replaces a working server.
    pub(crate) fn put_on_probation(&mut self, container: &Container) {
        if let Some(wanted) = &mut self.wanted
            && let Some(task) = wanted.tasks.get_mut(&container.short_id())
        {
            task.on_probation = true;
        }
    }

    /// Takes a container of the wanted version off the list, so that its exit is no completion.
    pub(crate) fn unlist(&mut self, container: &Container) {
        if let Some(wanted) = &mut self.wanted {
            wanted.tasks.remove(&container.short_id());
        }
    }

    /// Makes the wanted version the one whose completions agents count.
    pub(crate) fn promote(&mut self) {
        self.others.iter_mut().for_each(|version| version.current = false);
        self.wanted.iter_mut().for_each(|version| version.current = true);
    }

    /// Undoes [`Self::promote`], and keeps the tasks.
    pub(crate) fn roll_back(&mut self, before: &Self) {
        self.others.clone_from(&before.others);
        if let Some((wanted, before)) = self.wanted.as_mut().zip(before.wanted.as_ref()) {
            wanted.current = before.current;
        }
    }
}

impl Container {
    /// The ID under which the container has run. A rollback's copy of a pruned job never starts.
    pub(crate) fn task_id(&self) -> &str {
        self.original.as_ref().filter(|_| self.state == State::Created).unwrap_or(&self.id)
    }

    /// How long the container ran, if it has exited with 0.
    pub(crate) fn time_to_success(&self) -> Option<Duration> {
        let started = humantime::parse_rfc3339(self.started_at()).ok()?;
        let finished = humantime::parse_rfc3339(&self.snapshot.state.finished_at).ok()?;
        finished.duration_since(started).ok().filter(|_| self.state == State::Exited(0))
    }

    /// The container's entry in a list of tasks.
    pub(crate) fn as_task(&self, state: TaskState) -> JobTask {
        JobTask { node: Some(self.node.clone()), slot: self.slot, state, on_probation: false }
    }
}

/// Makes the current version the deployed one, or none if the job is gone. If that is a change, only
/// a rollback needs the other versions.
pub(crate) fn commit_versions(versions: &mut Vec<JobVersion>) {
    if is_committed(versions) {
        return;
    }
    let current = versions.iter().find(|version| version.current).cloned();
    versions.retain(|version| current.as_ref().is_none_or(|current| current.id != version.id));
    supersede(versions);
    versions.extend(current.map(|current| JobVersion { stage: JobStage::Deployed, ..current }));
}

/// Whether the containers have the version of the last run that finished.
pub(crate) fn is_committed(versions: &[JobVersion]) -> bool {
    versions.iter().all(|version| version.current == (version.stage == JobStage::Deployed))
}

/// Reduces `versions` to the completions that a rollback may ask for.
fn supersede(versions: &mut Vec<JobVersion>) {
    versions.retain(|version| version.stage != JobStage::Attempted);
    versions.iter_mut().for_each(|version| version.stage = JobStage::Superseded);
    keep_completions(versions);
    keep_latest(versions, JobStage::Superseded);
}

/// Reduces `versions`, whose containers are removed, to their completed tasks.
pub(crate) fn keep_completions(versions: &mut Vec<JobVersion>) {
    for version in versions.iter_mut() {
        version.current = false;
        version.tasks.retain(|_, task| task.state == TaskState::Completed);
    }
    versions.retain(|version| !version.tasks.is_empty());
}

/// The state of the container with this full or short ID, if one of the `versions` lists it.
pub(crate) fn task_state(versions: &[JobVersion], id: &str) -> Option<TaskState> {
    let short_id = format!("{id:.12}");
    versions.iter().rev().find_map(|version| Some(version.tasks.get(&short_id)?.state))
}

fn keep_latest(versions: &mut Vec<JobVersion>, stage: JobStage) {
    while versions.iter().filter(|version| version.stage == stage).count() > MAX_PER_STAGE
        && let Some(oldest) = versions.iter().position(|version| version.stage == stage)
    {
        versions.remove(oldest);
    }
}

/// Leaves room for the deployed version and the wanted one. It exceeds the number of releases.
const MAX_PER_STAGE: usize = (JobVersion::MAX_VERSIONS - 2) / 2;
