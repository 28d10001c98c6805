//! Adds the recorded completions to the containers that the hosts list.

use api::error::escape_untrusted;
use api::types::{Deployment, JobVersion, TaskState};

use super::report::{ContainerRole, ContainerState, ContainerStatus};
use crate::model::task_state;

/// The version that the service's replicas have, if they may complete.
pub(super) fn current(deployment: &Deployment) -> Option<&JobVersion> {
    deployment.job_versions.iter().find(|version| version.current)
}

/// Shows a container as completed or stopped, if the task with this `id` is.
pub(super) fn apply_task(deployment: &Deployment, id: &str, container: &mut ContainerStatus) {
    use ContainerState::{Created, Exited, Missing, Unknown};
    match (task_state(&deployment.job_versions, id), container.state) {
        (Some(TaskState::Completed), Created | Exited | Missing | Unknown) => {
            let task = current(deployment).and_then(|version| version.tasks.get(id));
            container.slot = task.and_then(|task| task.slot).or(container.slot);
            container.state = Exited;
            container.exit_code = Some(0);
            // A standby has done the work of a replica.
            if container.role == ContainerRole::Standby {
                container.role = ContainerRole::Replica;
            }
        }
        (Some(TaskState::Stopped), Exited)
            if container.role == ContainerRole::Replica && container.exit_code == Some(0) =>
        {
            container.error = Some("the container was stopped".into());
        }
        _ => {}
    }
}

/// The completed tasks whose nodes were removed.
pub(super) fn on_removed_nodes(deployment: &Deployment, service: &str) -> Vec<ContainerStatus> {
    let completed = current(deployment).into_iter().flat_map(JobVersion::completed);
    let orphaned = completed.filter(|(_, task)| task.node.is_none());
    let statuses = orphaned.map(|(id, task)| ContainerStatus {
        id: escape_untrusted(id),
        service: service.to_owned(),
        node: "-".into(),
        slot: task.slot,
        state: ContainerState::Exited,
        exit_code: Some(0),
        ..ContainerStatus::default()
    });
    statuses.collect()
}

/// Whether all replicas of a service that may have standbys have completed.
pub(super) fn is_complete(deployment: &Deployment) -> bool {
    let completed = current(deployment).map_or(0, |version| version.completed().count());
    completed >= deployment.replicas.max(1) as usize
}
