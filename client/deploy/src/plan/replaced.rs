//! Names the containers that are given up while their node is down, so that its agent stops them.

use api::types::{Deployment, TaskState};

use crate::model::{Container, ContainerIds, ServicePlan, World, keep_completions};

/// The replicas on the nodes that a record marks as replaced. Its tasks and gossip supply those
/// that an unfinished run has not listed.
pub(super) fn containers(record: &Deployment, world: &World) -> ContainerIds {
    let tasks = open_tasks(&record.service, world);
    let sources = [Some(&record.containers), Some(&tasks), world.backends.get(&record.service)];
    let mut found = ContainerIds::new();
    for (node, ids) in sources.into_iter().flatten().flatten() {
        // A worker chooses what its backends claim, and must not make the record invalid.
        let valid = ids.iter().filter(|id| record.replaced.contains(node) && is_short_id(id));
        for id in valid.take(MAX_PER_NODE) {
            found.entry(node.clone()).or_default().insert(id.clone());
        }
    }
    found
}

/// The recorded tasks of a service that have not completed, without its standbys.
fn open_tasks(key: &str, world: &World) -> ContainerIds {
    let standbys = world.listed_standbys(key);
    let mut open = ContainerIds::new();
    for (id, task) in world.job_versions(key).iter().flat_map(|version| &version.tasks) {
        if let Some(node) = &task.node
            && task.state != TaskState::Completed
            && standbys.iter().all(|standby| standby.container != *id)
        {
            open.entry(node.clone()).or_default().insert(id.clone());
        }
    }
    open
}

/// Moves containers from a record's replicas to those that their agents stop.
pub(crate) fn give_up(record: &mut Deployment, containers: &ContainerIds) {
    for (node, ids) in containers.iter().filter(|(node, _)| record.replaced.contains(*node)) {
        record.containers.remove(node);
        record.replaced_containers.entry(node.clone()).or_default().extend(ids.iter().cloned());
    }
}

/// Gives up the plan's down nodes in a record of the unfinished run, if their slots start
/// elsewhere. A node that returns then stops its containers, even if the run was killed.
pub(crate) fn give_up_slots(record: &mut Deployment, plan: &ServicePlan) {
    if plan.gives_up_first {
        record.replaced.extend(plan.after.replaced.iter().cloned());
        record.nodes.retain(|node, _| !plan.after.replaced.contains(node));
        give_up(record, &plan.given_up);
    }
}

/// Undoes [`give_up_slots`] after a rollback, on the nodes that have their counts back and whose
/// slots none of the remaining `replicas` has. Returns those nodes.
pub(crate) fn return_slots(
    record: &mut Deployment,
    plan: &ServicePlan,
    replicas: &[Container],
) -> Vec<String> {
    let before = &plan.during;
    let slots = replicas.iter().filter_map(|replica| replica.slot);
    let taken = Vec::from_iter(slots.filter_map(|slot| before.slots.get(&slot)));
    let mut nodes = Vec::from_iter(record.replaced.difference(&before.replaced).cloned());
    nodes.retain(|node| record.nodes.contains_key(node) && !taken.contains(&node));
    for node in &nodes {
        record.replaced.remove(node);
        if let Some(ids) = record.replaced_containers.remove(node) {
            record.containers.insert(node.clone(), ids);
        }
    }
    nodes
}

/// The record of a service whose containers were removed from all reachable hosts. Those on other
/// hosts get no traffic and are stopped when they return, unless they hold data.
pub(crate) fn vacated(before: &Deployment, world: &World) -> Deployment {
    // An unfinished run may have created containers with data that it has not listed.
    let may_be_unlisted = |node: &String| {
        let is_placed = before.nodes.contains_key(node) || is_stranded(before, world, node);
        is_placed && world.is_down(node) && !before.containers.contains_key(node)
    };
    let mut record = Deployment {
        replicas: 0,
        failover: None,
        failover_stated: false,
        hosts_for_failover: None,
        mounts_swarm_socket: false,
        unfinished: before.unfinished && before.data.keys().any(may_be_unlisted),
        ..before.clone()
    };
    record.stored_values.clear();
    record.outdated.clear();
    let nodes = std::mem::take(&mut record.nodes).into_keys();
    record.replaced.extend(nodes.filter(|node| !before.data.contains_key(node)));
    record.replaced.retain(|node| world.is_down(node));
    record.containers.retain(|node, _| world.is_down(node));
    record.slots.retain(|_, node| before.data.contains_key(node));
    record.replaced_containers.retain(|node, _| world.is_down(node));
    keep_completions(&mut record.job_versions);
    let mut stateless = containers(&record, world);
    stateless.retain(|node, _| !before.data.contains_key(node));
    give_up(&mut record, &stateless);
    // Only a container that remains needs the paths, and they keep the record from being compacted.
    if record.replaced.is_empty() && record.replaced_containers.is_empty() && record.data.is_empty()
    {
        record.disposable.clear();
    }
    record
}

/// Whether the removal of a service leaves containers with data on `node`, which is down. No agent
/// stops them, so the removal is unfinished.
pub(crate) fn is_stranded(record: &Deployment, world: &World, node: &str) -> bool {
    let may_be_unlisted = record.unfinished && record.nodes.is_empty();
    world.is_down(node)
        && record.data.contains_key(node)
        && (record.containers.contains_key(node) || may_be_unlisted)
}

/// Whether the cluster's records place a container of the service `name` on `node`.
pub(crate) fn has_containers(world: &World, name: &str, node: &str) -> bool {
    let is_recorded = world.deployments.get(name).is_some_and(|record| {
        record.nodes.contains_key(node)
            || record.replaced.contains(node)
            || is_stranded(record, world, node)
    });
    is_recorded
        || world.listed_standbys(name).iter().any(|standby| standby.node == node)
        || world.backends.get(name).is_some_and(|nodes| nodes.contains_key(node))
}

fn is_short_id(id: &str) -> bool {
    id.len() == 12 && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

const MAX_PER_NODE: usize = 256;

#[cfg(test)]
mod tests {
    use api::types::{JobTask, JobVersion};

    use super::*;

    #[test]
    fn task_of_a_killed_run_is_given_up_with_its_node() {
        let id = "0123456789ab".to_owned();
        let task = JobTask { node: Some("h2".into()), ..JobTask::default() };
        let version = JobVersion { tasks: [(id.clone(), task)].into(), ..JobVersion::default() };
        let record = Deployment {
            service: "web".into(),
            replaced: ["h2".to_owned()].into(),
            job_versions: vec![version],
            ..Deployment::default()
        };
        let mut world = World::default();
        world.deployments.insert("web", record.clone());
        assert_eq!(containers(&record, &world), ContainerIds::from([("h2".into(), [id].into())]));
    }

    #[test]
    fn removed_service_without_data_leaves_an_empty_record() {
        let disposable = ["/cache".to_owned()].into();
        let before = Deployment { replicas: 1, disposable, ..Deployment::default() };
        assert_eq!(vacated(&before, &World::default()), Deployment::default());
    }
}
