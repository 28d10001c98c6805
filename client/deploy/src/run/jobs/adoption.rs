//! Finds the completions of a job whose record lists no tasks.

use api::types::{Deployment, JobStage, JobTask, JobVersion, TaskState};

use super::keys::Keys;
use crate::model::{Kind, Service, State, World};

/// The version that the containers in `record` have. `released` is the service's version in the
/// current release.
pub(super) fn adopt(
    service: &Service,
    record: &Deployment,
    world: &World,
    released: Option<&String>,
    keys: &Keys<'_>,
) -> Option<JobVersion> {
    // Without its events, a server's exit with 0 may have been a shutdown.
    if record.replicas > 0 {
        return None;
    }
    let exited = Vec::from_iter(world.all_containers().filter(|container| {
        container.service == service.key && !container.parked && container.state == State::Exited(0)
    }));
    let released = released.filter(|_| service.kind == Kind::Job);
    let version = released.or_else(|| exited.first()?.version.as_ref())?;
    let mut adopted = JobVersion {
        id: keys.id(version),
        stage: JobStage::Deployed,
        current: true,
        sidecar: !service.shares.is_empty(),
        mode: service.mode(),
        ..JobVersion::default()
    };
    for container in exited.iter().filter(|exited| exited.version.as_ref() == Some(version)) {
        adopted.tasks.insert(container.short_id(), container.as_task(TaskState::Completed));
    }
    // A release is recorded only after its jobs have completed. A sidecar's owner may be newer.
    let has_completed = released.is_some() && service.shares.is_empty();
    for (node, ids) in record.containers.iter().filter(|_| has_completed) {
        let exists = |id: &String| world.all_containers().any(|found| found.short_id() == *id);
        let mut slots = record.slots.clone();
        slots.retain(|slot, holder| {
            holder == node && adopted.tasks.values().all(|task| task.slot != Some(*slot))
        });
        for id in ids.iter().filter(|id| !exists(id)) {
            let slot = slots.pop_first().map(|(slot, _)| slot);
            let task = JobTask {
                node: Some(node.clone()),
                slot,
                state: TaskState::Completed,
                on_probation: false,
            };
            adopted.tasks.insert(id.clone(), task);
        }
    }
    Some(adopted)
}
