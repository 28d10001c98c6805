//! Tells the planner where Swarm ran a stack's tasks.
//!
//! `docker stack rm` removes the containers, so `--prepare` records them on every manager. Swarm may
//! replace a task after that, which the hosts' containers and recent events show.

use std::collections::BTreeSet;

use api::error::Failure;
use serde::{Deserialize, Serialize};

use super::{is_arriving, is_named, swarm_hosts};
use crate::host::Host;
use crate::host::swarm::holder_name;
use crate::model::{Project, Service, SwarmTask, World};
use crate::output::{Output, all};
use crate::run::fleet::Fleet;
use crate::run::prepare::Prepared;

/// What `--prepare` has seen of a stack.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TaskRecord {
    /// The current task of each replica.
    pub(super) tasks: Vec<SwarmTask>,
    /// The containers of all tasks until then. Any other one is newer, whatever the clocks say.
    pub(super) known: BTreeSet<String>,
}

impl TaskRecord {
    /// The current tasks, given those that the hosts show now.
    fn updated(&self, mut seen: Vec<SwarmTask>) -> Vec<SwarmTask> {
        seen.retain(|task| !self.known.contains(&task.container));
        let mut newer = current(seen);
        // Their anonymous volumes have no holders.
        newer.iter_mut().for_each(|task| task.volumes.clear());
        let mut tasks = self.tasks.clone();
        tasks.retain(|task| !newer.iter().any(|other| other.is_same_replica(task)));
        [tasks, newer].concat()
    }
}

/// Keeps each replica's running task, or else its last one.
pub(super) fn current(mut tasks: Vec<SwarmTask>) -> Vec<SwarmTask> {
    tasks.sort_by_key(|task| (task.is_running, task.unix_seconds));
    let mut kept: Vec<SwarmTask> = Vec::new();
    for task in tasks.into_iter().rev() {
        if !kept.iter().any(|other| other.is_same_replica(&task)) {
            kept.push(task);
        }
    }
    kept
}

/// Sets [`World::swarm_tasks`]. The services in `keys` must be sealed.
pub(in crate::run) async fn observe(
    fleet: &Fleet,
    project: &Project,
    keys: &BTreeSet<String>,
    world: &mut World,
    output: Output<'_>,
) -> Result<(), Failure> {
    let mut services = Vec::from_iter(keys.iter().map(|key| &project.services[key]));
    services.retain(|own| !own.mounts.is_empty() && is_arriving(own, world));
    let hosts = swarm_hosts(fleet, world);
    if services.is_empty() || hosts.is_empty() {
        return Ok(());
    }
    let (record, existing, recent) = tokio::join!(
        read(&hosts),
        all(hosts.iter().map(|host| host.swarm_tasks())),
        all(hosts.iter().map(|host| host.recent_swarm_tasks()))
    );
    let record = record?;
    let mut seen = existing?.concat();
    match record {
        Some(_) => seen.extend(recent?.concat()),
        None => seen.retain(|task| task.is_running),
    }
    let tasks = record.clone().unwrap_or_default().updated(seen);
    for service in services {
        let mut own = tasks.clone();
        own.retain(|task| is_named(service, &task.service));
        check_nodes_are_up(service, &own, world)?;
        // Without a record, a missing task may have been removed a moment ago.
        let is_partial = record.is_none() && own.len() < service.deploy.replicas as usize;
        if is_partial || service.data_mounts().next().is_none() {
            continue;
        }
        let recorded = record.as_ref().map_or(&[][..], |record| &record.tasks);
        for warning in own.iter().flat_map(|task| changes(task, recorded, world)) {
            output.explain(&format!("warning: {}: {warning}", service.key));
        }
        own.retain(|task| world.nodes.contains_key(&task.node));
        world.swarm_tasks.insert(service.key.to_lowercase(), own);
    }
    Ok(())
}

async fn read(hosts: &[&Host]) -> Result<Option<TaskRecord>, Failure> {
    for host in hosts.iter().filter(|host| host.is_manager) {
        if let Some(record) = host.swarm_record().await? {
            return Ok(Some(record));
        }
    }
    Ok(None)
}

fn check_nodes_are_up(
    service: &Service,
    tasks: &[SwarmTask],
    world: &World,
) -> Result<(), Failure> {
    let Some(SwarmTask { node, .. }) = tasks.iter().find(|task| world.is_down(&task.node)) else {
        return Ok(());
    };
    Err(Failure::new(format!("Swarm ran {} on {node}, which is down", service.key))
        .because_of("the task may still run, and its data is there")
        .hint(format!("bring {node} back; or power it off, and run `overlayd node rm {node}`")))
}

/// What has happened to a replica's data since the tasks were `recorded`.
fn changes(task: &SwarmTask, recorded: &[SwarmTask], world: &World) -> Vec<String> {
    let node = &task.node;
    let Some(inventory) = world.nodes.get(node).and_then(|node| node.inventory.as_ref()) else {
        return vec![format!(
            "its data was on {node}, which was removed; restore it from a backup"
        )];
    };
    let mut warnings = Vec::new();
    for name in task.volumes.values().filter(|name| !inventory.volumes.contains(*name)) {
        warnings.push(format!("volume {name} was deleted on {node}; restore it from a backup"));
    }
    for old in recorded.iter().filter(|old| old.is_same_replica(task) && *old != task) {
        let former = &old.node;
        if former != node {
            warnings.push(format!(
                "Swarm moved its task from {former} to {node} after --prepare, so it starts with \
                 the data on {node}; the earlier data stays on {former}"
            ));
        }
        for (target, name) in old.anonymous_volumes() {
            warnings.push(format!(
                "Swarm replaced its task after --prepare, so {target} starts empty; container {} \
                 on {former} keeps the earlier volume",
                holder_name(name)
            ));
        }
    }
    warnings
}

/// After a deployment of all services, deletes the record, and the holders of the volumes that the
/// new containers mount.
pub(in crate::run) async fn finish(prepared: &Prepared) -> Result<(), Failure> {
    let Prepared { fleet, world, .. } = prepared;
    if !world.has_swarm() {
        return Ok(());
    }
    let hosts = fleet.local_first();
    let Some(record) = read(&hosts).await? else { return Ok(()) };
    let finished = hosts.iter().map(async |host| {
        let containers = host.all_containers().await?;
        let used = BTreeSet::from_iter(containers.iter().flat_map(|own| own.volumes.values()));
        let kept = record.tasks.iter().flat_map(SwarmTask::anonymous_volumes);
        let taken_over = kept.map(|(_, name)| name).filter(|name| used.contains(name));
        host.finish_swarm_move(&Vec::from_iter(taken_over)).await
    });
    all(finished).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(node: &str, slot: Option<u32>, unix_seconds: u64) -> SwarmTask {
        let container = format!("{node}-{unix_seconds}");
        SwarmTask { node: node.into(), slot, unix_seconds, container, ..SwarmTask::default() }
    }

    #[test]
    fn the_running_task_decides_and_then_the_last_one() {
        let running = SwarmTask { is_running: true, ..task("h1", Some(1), 1) };
        let exited = vec![task("h2", Some(1), 3), task("h3", Some(1), 2)];
        assert_eq!(current(exited.clone()), exited[..1]);
        assert_eq!(current([vec![running.clone()], exited].concat()), [running]);
        assert_eq!(current(vec![task("h1", None, 1), task("h2", None, 1)]).len(), 2);
    }

    #[test]
    fn only_an_unknown_container_replaces_a_recorded_task() {
        let earlier = task("h1", Some(1), 9);
        let tasks = vec![task("h2", Some(1), 5), task("h2", Some(2), 6)];
        let known = tasks.iter().chain([&earlier]).map(|task| task.container.clone()).collect();
        let record = TaskRecord { tasks, known };
        assert_eq!(record.updated(vec![earlier.clone()]), record.tasks);
        let later = task("h3", Some(1), 1);
        assert_eq!(record.updated(vec![earlier, later.clone()]), [record.tasks[1].clone(), later]);
    }
}
