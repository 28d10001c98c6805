//! Combines the tasks that a deployment lists with what their agents report, and converts them
//! between their API form and their record.

use api::error::Failure;
use api::types as shown;
use codes::ErrorCode;
use gossip::service::Service;
use gossip::{ClusterState, Deployment, JobStage, JobTask, JobVersion, NodeId, TaskState};

use crate::containers::check_container_id;

/// The state of the task with this short container ID. A member reports only on its own tasks. The
/// managers keep what a removed node had reported.
pub fn task_state(state: &ClusterState, container: &str, task: &JobTask) -> TaskState {
    let Some(node) = task.node else { return task.state };
    if let Some(member) = state.nodes.get(&node) {
        return member.reports.failover.tasks.get(container).copied().unwrap_or(task.state);
    }
    let entry = (node, container.to_owned());
    let mut managers = state.nodes.iter().filter(|(id, _)| state.is_manager(**id));
    managers
        .find_map(|(_, manager)| manager.reports.failover.peer_tasks.get(&entry).copied())
        .unwrap_or(task.state)
}

/// Whether a container of the deployment has completed, in any version.
pub fn has_completed(state: &ClusterState, deployment: &Deployment, container: &str) -> bool {
    let versions = deployment.job_versions.iter();
    let mut tasks = versions.filter_map(|version| version.tasks.get(container));
    tasks.any(|task| task_state(state, container, task) == TaskState::Completed)
}

/// The completed tasks of the current version.
pub fn completed<'a>(state: &ClusterState, deployment: &'a Deployment) -> Vec<&'a JobTask> {
    let current = deployment.job_versions.iter().filter(|version| version.is_current);
    current
        .flat_map(|version| &version.tasks)
        .filter(|(container, task)| task_state(state, container, task) == TaskState::Completed)
        .map(|(_, task)| task)
        .collect()
}

/// The number of [`completed`] tasks.
pub fn count_completed(state: &ClusterState, deployment: &Deployment) -> u32 {
    u32::try_from(completed(state, deployment).len()).unwrap_or(u32::MAX)
}

/// The number of replicas that have not completed.
pub fn count_unfinished(state: &ClusterState, deployment: &Deployment) -> u32 {
    let wanted = match deployment.replicas {
        // A job has no count. `service rm` clears it too, and `apply` may not restore it.
        0 => deployment.nodes.values().copied().fold(0, u32::saturating_add),
        replicas => replicas,
    };
    wanted.saturating_sub(count_completed(state, deployment))
}

/// Whether the service has replicas, and all of them have completed.
pub fn is_complete(state: &ClusterState, service: &Service) -> bool {
    state.deployment_of(service).is_some_and(|deployment| {
        count_completed(state, deployment) > 0 && count_unfinished(state, deployment) == 0
    })
}

/// The versions to store.
pub(crate) fn record(
    versions: &[shown::JobVersion],
    node_id: impl Fn(&String) -> Result<NodeId, Failure>,
) -> Result<Vec<JobVersion>, Failure> {
    check(versions)?;
    let mut records = Vec::new();
    let mut room = shown::JobVersion::MAX_TASKS;
    for version in versions.iter().rev() {
        let mut record = JobVersion {
            id: version.id.clone(),
            stage: match version.stage {
                shown::JobStage::Attempted => JobStage::Attempted,
                shown::JobStage::Deployed => JobStage::Deployed,
                shown::JobStage::Superseded => JobStage::Superseded,
            },
            is_current: version.current,
            is_sidecar: version.sidecar,
            mode: version.mode.clone(),
            ..JobVersion::default()
        };
        for (container, task) in version.tasks.iter().take(room) {
            let task = JobTask {
                is_on_probation: task.on_probation,
                node: task.node.as_ref().map(&node_id).transpose()?,
                slot: task.slot,
                state: match task.state {
                    shown::TaskState::Pending => TaskState::Pending,
                    shown::TaskState::Completed => TaskState::Completed,
                    shown::TaskState::Stopped => TaskState::Stopped,
                },
            };
            record.tasks.insert(container.clone(), task);
        }
        room -= record.tasks.len();
        records.insert(0, record);
    }
    Ok(records)
}

fn check(versions: &[shown::JobVersion]) -> Result<(), Failure> {
    let refuse = |message: String| Err(Failure::bad_request(ErrorCode::BadRequest, message));
    let most = shown::JobVersion::MAX_VERSIONS;
    if versions.len() > most || versions.iter().filter(|version| version.current).count() > 1 {
        return refuse(format!("job_versions may have {most} entries, and only one current one"));
    }
    for version in versions {
        if version.id.len().max(version.mode.len()) > MAX_TEXT_BYTES {
            return refuse(format!("a job's id and mode may each have {MAX_TEXT_BYTES} bytes"));
        }
        version.tasks.keys().try_for_each(|container| check_container_id(container))?;
    }
    Ok(())
}

/// A version in its API form, with the current state of each task.
pub(crate) fn describe(state: &ClusterState, version: &JobVersion) -> shown::JobVersion {
    let tasks = version.tasks.iter().map(|(container, task)| {
        let member = task.node.filter(|node| state.nodes.contains_key(node));
        let task = shown::JobTask {
            on_probation: task.is_on_probation,
            node: member.map(|node| state.node_name(node)),
            slot: task.slot,
            state: match task_state(state, container, task) {
                TaskState::Pending => shown::TaskState::Pending,
                TaskState::Completed => shown::TaskState::Completed,
                TaskState::Stopped => shown::TaskState::Stopped,
            },
        };
        (container.clone(), task)
    });
    shown::JobVersion {
        id: version.id.clone(),
        stage: match version.stage {
            JobStage::Attempted => shown::JobStage::Attempted,
            JobStage::Deployed => shown::JobStage::Deployed,
            JobStage::Superseded => shown::JobStage::Superseded,
        },
        current: version.is_current,
        sidecar: version.is_sidecar,
        mode: version.mode.clone(),
        tasks: tasks.collect(),
    }
}

const MAX_TEXT_BYTES: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn version(id: &str, tasks: usize) -> shown::JobVersion {
        let tasks = (0..tasks).map(|index| (format!("{index:012}"), shown::JobTask::default()));
        shown::JobVersion { id: id.into(), tasks: tasks.collect(), ..Default::default() }
    }

    /// The number of stored tasks of each version.
    fn stored(versions: &[shown::JobVersion]) -> Result<Vec<usize>, String> {
        match record(versions, |_| Ok(NodeId::from_bytes([1; 16]))) {
            Ok(records) => Ok(records.iter().map(|record| record.tasks.len()).collect()),
            Err(failure) => Err(failure.code),
        }
    }

    #[test]
    fn the_tasks_of_the_latest_version_have_precedence() {
        let versions = [version("old", 300), version("new", 300)];
        assert_eq!(stored(&versions), Ok(vec![200, 300]));
    }

    #[test]
    fn invalid_versions_are_refused() {
        let current = shown::JobVersion { current: true, ..version("a", 1) };
        let mut misnamed = version("a", 0);
        misnamed.tasks.insert("../web".into(), shown::JobTask::default());
        let long = version(&"a".repeat(65), 1);
        for versions in [vec![version("a", 1); 13], vec![current; 2], vec![misnamed], vec![long]] {
            assert_eq!(stored(&versions).expect_err("it is invalid"), ErrorCode::BadRequest);
        }
    }
}
