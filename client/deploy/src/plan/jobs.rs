//! Takes the replica slots that have completed out of a placement.
//!
//! A job is placed like any service, so that its companions find their hosts. Each completed task
//! then stands in for one replica slot, whether or not its container or its host still exists.

use std::collections::BTreeMap;

use api::text::some_of;
use api::types::{JobStage, JobTask, JobVersion};

use super::observed::Observed;
use super::replica_slots::{Assignments, ReplicaSlot, runs};
use crate::model::{Plan, Tasks};

/// The completed tasks of the service's wanted version.
pub(super) fn completed<'a>(
    of: &Observed<'a>,
) -> impl Iterator<Item = (&'a String, &'a JobTask)> + use<'a> {
    wanted(of).into_iter().flat_map(JobVersion::completed)
}

/// Whether the cluster stores the service's tasks.
pub(super) fn records_completions(of: &Observed<'_>) -> bool {
    wanted(of).is_some()
}

pub(super) fn has_completed_on(of: &Observed<'_>, node: &str) -> bool {
    completed(of).any(|(_, task)| ran_on(task, node))
}

/// The number of replicas that have yet to complete, unless the service is global.
pub(super) fn unfinished(of: &Observed<'_>) -> usize {
    of.replicas().saturating_sub(completed(of).count())
}

/// Whether the `replicas` that no completed task holds suffice for those that have yet to run.
pub(super) fn has_room(of: &Observed<'_>, replicas: &[ReplicaSlot<'_>]) -> bool {
    let is_free =
        |replica: &&ReplicaSlot<'_>| !completed(of).any(|(id, task)| holds(replica, id, task));
    replicas.iter().filter(is_free).count() >= unfinished(of)
}

/// Whether the service needs no host, because all its replicas have completed.
pub(super) fn is_complete(of: &Observed<'_>) -> bool {
    let is_independent = !of.service.deploy.global && of.service.shares.is_empty();
    is_independent
        && of.replicas() > 0
        && unfinished(of) == 0
        && !of.containers.iter().any(|container| runs(container))
}

/// Removes the replica slots that need no container. Returns the tasks that stand in for them.
pub(super) fn settle<'a>(
    services: &[&Observed<'a>],
    assignments: &mut Assignments<'a>,
    plan: &mut Plan,
) -> BTreeMap<&'a str, Tasks> {
    let mut settled = BTreeMap::new();
    for of in services {
        let mut tasks = Vec::from_iter(completed(of));
        tasks.retain(|(id, task)| has_same_owners(of, id, task, assignments));
        tasks.sort_by_key(|(id, task)| {
            (of.containers.iter().all(|container| container.short_id() != **id), task.slot)
        });
        if tasks.is_empty() {
            continue;
        }
        plan.warnings.extend(lost_output(of, services));
        let replicas = assignments.entry(of.key).or_default();
        if of.service.deploy.global {
            replicas.retain(|replica| {
                is_busy(replica) || !tasks.iter().any(|(_, task)| ran_on(task, replica.node))
            });
        } else {
            release(replicas, &tasks, of.replicas());
            tasks.truncate(of.replicas().saturating_sub(replicas.len()));
        }
        let tasks = tasks.into_iter().map(|(id, task)| (id.clone(), task.clone()));
        settled.insert(of.key, tasks.collect());
    }
    settled
}

/// Those of the `completed` tasks that the record places, with their nodes. A down node that also
/// had other containers is left out, so that it is marked as replaced.
pub(super) fn placed<'t>(
    of: &Observed<'_>,
    completed: &'t Tasks,
) -> impl Iterator<Item = (&'t String, &'t String)> {
    let is_current = wanted(of).is_some_and(|version| version.current);
    let nodes = completed.iter().filter_map(|(id, task)| Some((id, task.node.as_ref()?)));
    nodes.filter(move |(_, node)| {
        let here = completed.values().filter(|task| ran_on(task, node)).count();
        !of.is_down(node) || is_current && here == of.recorded(node)
    })
}

fn wanted<'a>(of: &Observed<'a>) -> Option<&'a JobVersion> {
    of.world.jobs.get(of.key)?.wanted.as_ref()
}

/// Drops the replica slots of the `tasks`, or others in place of those that are gone.
fn release(replicas: &mut Vec<ReplicaSlot<'_>>, tasks: &[(&String, &JobTask)], wanted: usize) {
    let mut unmatched = Vec::new();
    for (id, task) in tasks {
        match replicas.iter().position(|replica| holds(replica, id, task) && !is_busy(replica)) {
            Some(index) => _ = replicas.remove(index),
            None => unmatched.push(task),
        }
    }
    let surplus = (replicas.len() + tasks.len()).saturating_sub(wanted);
    for task in unmatched.into_iter().take(surplus) {
        let idle = replicas.iter().enumerate().filter(|(_, replica)| !is_busy(replica));
        let best =
            idle.max_by_key(|(_, replica)| (replica.is_vacant(), ran_on(task, replica.node)));
        if let Some((index, _)) = best {
            replicas.remove(index);
        }
    }
}

fn holds(replica: &ReplicaSlot<'_>, id: &str, task: &JobTask) -> bool {
    replica.containers().any(|container| container.short_id() == id)
        || replica.slot.is_some() && replica.slot == task.slot
}

/// Whether the replica slot's current container runs. No report of another host stops it.
fn is_busy(replica: &ReplicaSlot<'_>) -> bool {
    replica.current.is_some_and(runs)
}

fn ran_on(task: &JobTask, node: &str) -> bool {
    task.node.as_deref() == Some(node)
}

/// Whether the containers whose namespaces or volumes a task used will stay. A sidecar may have
/// prepared them, as with firewall rules, and must do so for their replacements.
fn has_same_owners(
    of: &Observed<'_>,
    id: &str,
    task: &JobTask,
    assignments: &Assignments<'_>,
) -> bool {
    let beside = |key: &str| {
        let replicas = assignments.get(key).into_iter().flatten();
        replicas.filter(|replica| ran_on(task, replica.node))
    };
    // A current container names its owners.
    if beside(of.key).filter_map(|replica| replica.current).any(|own| own.short_id() == id) {
        return true;
    }
    // Without it, the records decide: a run drops the task before it records a new owner.
    let is_deployed = wanted(of).is_some_and(|version| version.stage == JobStage::Deployed);
    let is_pruned = beside(of.key).any(|replica| replica.is_vacant());
    let is_recorded = |replica: &ReplicaSlot<'_>| {
        replica.current.is_some_and(|current| of.world.records_replica(current))
    };
    of.service.shares.iter().all(|owner| {
        is_deployed && is_pruned && beside(owner).next().is_some() && beside(owner).all(is_recorded)
    })
}

/// A warning if data that the job may have prepared, as a migration does, was on a removed node.
fn lost_output(of: &Observed<'_>, services: &[&Observed<'_>]) -> Option<String> {
    let affected = services
        .iter()
        .filter(|other| other.deployment.is_some_and(|record| !record.lost_data.is_empty()));
    let keys = Vec::from_iter(affected.map(|other| &other.service.key));
    (!keys.is_empty()).then(|| {
        format!(
            "{}: has completed and does not run again, although a removed node had data of {}; to \
             run it again, change one of its `environment` variables",
            of.key,
            some_of(&keys)
        )
    })
}
