//! Tells the planner where Swarm ran a stack's tasks.
//!
//! `docker stack rm` removes the containers, so `--prepare` records them on every manager. Swarm may
//! replace a task after that, which the hosts' containers and recent events show.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use api::error::Failure;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{has_arrived, is_arriving, is_named, keeps_volume, swarm_hosts};
use crate::host::Host;
use crate::host::swarm::{TASK_RECORD, holder_name};
use crate::model::{Project, Service, SwarmTask, World};
use crate::output::{Output, all};
use crate::plan::eligibility;
use crate::run::cluster::Cluster;
use crate::run::fleet::Fleet;
use crate::run::input::UpOptions;
use crate::run::prepared::Prepared;
use crate::templates::swarm::Task;

/// How long the record or an event shows where a task ran last.
const EVIDENCE_SECONDS: u64 = 15 * 60;

/// What `--prepare` has seen of a stack.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TaskRecord {
    /// The current task of each replica.
    pub(super) tasks: Vec<SwarmTask>,
    /// The tasks that Swarm has replaced since. Until the move is done, their data counts as lost.
    #[serde(default)]
    superseded: Vec<SwarmTask>,
    /// The containers of all tasks until then. Any other one has started later.
    known: BTreeSet<String>,
    unix_seconds: u64,
    /// Counts the writes since `--prepare`. A manager that was down has a lower one.
    #[serde(default)]
    revision: u64,
    /// Whether all tasks are replaced. It outranks the copy of a manager that missed the move.
    #[serde(default)]
    is_finished: bool,
}

fn now_unix_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

impl TaskRecord {
    /// Records the `verified` tasks. `existing` and `recent` are the hosts' containers and events.
    pub(super) fn new(
        verified: Vec<SwarmTask>,
        existing: &[SwarmTask],
        mut recent: Vec<SwarmTask>,
    ) -> Self {
        // Scaling to 0 deletes the last task, but not its predecessors. Its events must still count.
        recent.retain(|event| is_running(&event.service, &verified));
        let seen = verified.iter().chain(existing).chain(&recent);
        let known = seen.map(|task| task.container.clone()).collect();
        Self {
            tasks: current(verified),
            known,
            unix_seconds: now_unix_seconds(),
            ..Self::default()
        }
    }

    /// The record of a move that is not finished.
    pub(super) async fn read(fleet: &Fleet) -> Result<Option<Self>, Failure> {
        Ok(Self::read_newest(fleet).await?.filter(|record| !record.is_finished))
    }

    async fn read_newest(fleet: &Fleet) -> Result<Option<Self>, Failure> {
        let managers = fleet.hosts.iter().filter(|host| host.is_manager);
        let copies = all(managers.map(Host::swarm_record::<Self>)).await?;
        Ok(copies
            .into_iter()
            .flatten()
            .max_by_key(|copy| (copy.unix_seconds, copy.is_finished, copy.revision)))
    }

    pub(super) async fn write(&self, fleet: &Fleet) -> Result<(), Failure> {
        let file =
            json!(Self { revision: self.revision.saturating_add(1), ..self.clone() }).to_string();
        let managers = fleet.hosts.iter().filter(|host| host.is_manager);
        all(managers.map(|host| host.write_swarm_file(TASK_RECORD, file.as_bytes())))
            .await
            .map(drop)
    }

    /// Adds the `earlier` tasks of the services that run none now, as after scaling to 0.
    pub(super) fn keep_stopped_services(&mut self, mut earlier: Self) {
        earlier.tasks.retain(|old| !is_running(&old.service, &self.tasks));
        self.known.extend(earlier.known);
        earlier.tasks.iter_mut().for_each(|old| old.is_running = false);
        earlier.tasks.append(&mut self.tasks);
        self.tasks = current(earlier.tasks);
    }

    /// Whether Swarm may have replaced the task without a trace.
    fn is_doubtful(&self, task: &SwarmTask, seen: &[SwarmTask], now_unix_seconds: u64) -> bool {
        let is_recent = |time: u64| now_unix_seconds.saturating_sub(time) < EVIDENCE_SECONDS;
        let mut sightings = seen.iter().filter(|other| other.container == task.container);
        !is_recent(self.unix_seconds)
            && !sightings.any(|other| other.is_running || is_recent(other.unix_seconds))
    }

    /// The current tasks, given those that the hosts show now.
    fn updated(&self, mut seen: Vec<SwarmTask>) -> Vec<SwarmTask> {
        let is_recorded =
            |task: &SwarmTask| self.tasks.iter().any(|own| own.container == task.container);
        seen.retain(|task| is_recorded(task) || !self.known.contains(&task.container));
        let mut newer = current(seen);
        newer.retain(|task| !is_recorded(task));
        // Their anonymous volumes have no holders.
        newer.iter_mut().for_each(|task| task.volumes.clear());
        let mut tasks = self.tasks.clone();
        tasks.retain(|task| !newer.iter().any(|other| other.is_same_replica(task)));
        [tasks, newer].concat()
    }
}

fn is_running(service: &str, tasks: &[SwarmTask]) -> bool {
    tasks.iter().any(|task| task.service == service && task.is_running)
}

/// Keeps each replica's running task, or else its last one.
fn current(mut tasks: Vec<SwarmTask>) -> Vec<SwarmTask> {
    tasks.sort_by_key(|task| (task.is_running, task.unix_seconds));
    let mut kept: Vec<SwarmTask> = Vec::new();
    for task in tasks.into_iter().rev() {
        if !kept.iter().any(|other| other.is_same_replica(&task)) {
            kept.push(task);
        }
    }
    kept
}

/// Sets [`World::swarm_tasks`] and [`World::swarm_losses`]. The services in `keys` must be sealed.
pub(in crate::run) async fn observe(
    fleet: &Fleet,
    project: &Project,
    keys: &BTreeSet<String>,
    world: &mut World,
    options: &UpOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    let is_preparing = options.prepare.is_some();
    let mut services = Vec::from_iter(keys.iter().map(|key| &project.services[key]));
    services.retain(|own| !own.mounts.is_empty() && is_arriving(own, world));
    let hosts = swarm_hosts(fleet, world);
    if services.is_empty() || hosts.is_empty() {
        return Ok(());
    }
    let (record, existing, recent) = tokio::join!(
        TaskRecord::read(fleet),
        all(hosts.iter().map(|host| host.swarm_tasks())),
        all(hosts.iter().map(|host| host.recent_swarm_tasks()))
    );
    let record = record?;
    let mut seen = existing?.concat();
    match record {
        Some(_) => seen.extend(recent?.concat()),
        None => seen.retain(|task| task.is_running),
    }
    let tasks = record.clone().unwrap_or_default().updated(seen.clone());
    // The events may be gone when a failed deployment is repeated.
    if let Some(old) = record.as_ref().filter(|old| !options.dry_run && old.tasks != tasks) {
        let mut new = TaskRecord { tasks: tasks.clone(), ..old.clone() };
        if !is_preparing {
            new.superseded.extend(old.tasks.iter().filter(|task| !tasks.contains(task)).cloned());
        }
        new.write(fleet).await?;
    }
    for service in services {
        let mut own = tasks.clone();
        own.retain(|task| is_named(service, &task.service));
        check_nodes_are_up(service, &own, world)?;
        if record.is_none() && !is_preparing {
            // Unlike `own`, these tasks still have the volumes that no holder protects.
            let running = seen.iter().filter(|task| is_named(service, &task.service));
            let losses = running.flat_map(|task| unprotected_volumes(service, task));
            world.swarm_losses.insert(&service.key, losses.collect());
        }
        // Without a record, a missing task may have been removed a moment ago.
        let is_partial = record.is_none() && own.len() < service.deploy.replicas as usize;
        if is_partial || service.data_mounts().next().is_none() {
            continue;
        }
        for task in &own {
            let is_doubtful = record
                .as_ref()
                .is_some_and(|record| record.is_doubtful(task, &seen, now_unix_seconds()));
            check_copies(service, task, is_doubtful, world)?;
        }
        let recorded = record.iter().flat_map(|record| [&record.superseded, &record.tasks]);
        let recorded = Vec::from_iter(recorded.flatten().cloned());
        let mut losses = Vec::new();
        for task in &own {
            losses.extend(changes(task, &recorded, world));
            losses.extend(replaced_volumes(service, task, world));
        }
        if is_preparing {
            for loss in losses {
                output.explain(&format!("warning: {}: {loss}", service.key));
            }
        } else {
            world.swarm_losses.entry(&service.key).or_default().extend(losses);
        }
        own.retain(|task| world.nodes.contains_key(&task.node));
        world.swarm_tasks.insert(&service.key, own);
    }
    Ok(())
}

/// Refuses a task whose volume may not be the newest copy.
fn check_copies(
    service: &Service,
    task: &SwarmTask,
    is_doubtful: bool,
    world: &World,
) -> Result<(), Failure> {
    let node = &task.node;
    let refusal = Failure::new(format!("cannot tell which data of {} to use", service.key));
    for mount in service.data_mounts() {
        let Some(name) = task.volumes.get(&mount.target) else { continue };
        if world.is_stale(node, name) {
            return Err(refusal
                .because_of(format!("Swarm ran it on {node}, but volume {name} was moved from there"))
                .hint(format!("to use the moved copy, delete {}/swarm/{TASK_RECORD} in the managers' shared directory", service.project)));
        }
        let has_copy = |other: &&str| {
            let inventory = world.nodes[*other].inventory.as_ref();
            other != node && inventory.is_some_and(|host| host.volumes.contains(name))
        };
        let is_single = !service.deploy.global && service.deploy.replicas == 1;
        let rival = eligibility::nodes(&service.deploy, world).into_iter().find(has_copy);
        if let Some(other) = rival.filter(|_| is_doubtful && is_single) {
            return Err(refusal
                .because_of(format!("--prepare saw it on {node} long ago, and {other} has volume {name} too"))
                .hint(format!(
                    "choose with the constraint `node.hostname == NODE`; unless that is {node}, also \
                     delete {}/swarm/{TASK_RECORD} in the managers' shared directory",
                    service.project
                )));
        }
    }
    Ok(())
}

fn check_nodes_are_up(
    service: &Service,
    tasks: &[SwarmTask],
    world: &World,
) -> Result<(), Failure> {
    let Some(SwarmTask { node, .. }) = tasks.iter().find(|task| world.is_down(&task.node)) else {
        return Ok(());
    };
    Err(Failure::new(format!(
        "Swarm ran {} on {node}, which is {}",
        service.key,
        world.absence(node)
    ))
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
    let mut losses = Vec::new();
    for name in task.volumes.values().filter(|name| !inventory.volumes.contains(*name)) {
        losses.push(format!("volume {name} was deleted on {node}; restore it from a backup"));
    }
    for old in recorded.iter().filter(|old| old.is_same_replica(task) && *old != task) {
        let former = &old.node;
        if former != node {
            losses.push(format!(
                "Swarm moved its task from {former} to {node} after --prepare, so it starts with \
                 the data on {node}; the earlier data stays on {former}"
            ));
        }
        for (target, name) in old.anonymous_volumes() {
            losses.push(format!(
                "Swarm replaced its task after --prepare, so {target} starts empty; container {} \
                 on {former} keeps the earlier volume",
                holder_name(name)
            ));
        }
    }
    losses
}

/// The task's anonymous volumes that the service needs, and that only `--prepare` would preserve.
fn unprotected_volumes(service: &Service, task: &SwarmTask) -> Vec<String> {
    let needed = task.anonymous_volumes().filter(|(target, _)| {
        service.anonymous_targets().any(|own| own == *target) && !service.starts_fresh(target)
    });
    let losses = needed.map(|(target, _)| {
        format!(
            "Swarm deletes the anonymous volume at {target} on {} with its task; run this command \
             with --prepare before `docker stack rm`",
            task.node
        )
    });
    losses.collect()
}

/// The task's volumes in whose place the files mount something else.
fn replaced_volumes(service: &Service, task: &SwarmTask, world: &World) -> Vec<String> {
    let Some(node) = world.nodes.get(&task.node) else { return Vec::new() };
    let mut losses = Vec::new();
    for mount in service.data_mounts().filter(|mount| mount.writable) {
        let Some(name) = task.volumes.get(&mount.target) else { continue };
        // No file can name such a volume as Swarm did. The planner requires a copy of it.
        let is_renamed = mount
            .source
            .name()
            .is_some_and(|template| Task::planned(node, task.slot).differs_from_swarm(template));
        if !is_renamed && !keeps_volume(service, task, node, &mount.target) {
            losses.push(format!(
                "the files mount {mount}, where its task on {} has volume {name}; mount that one \
                 by its name, or copy its data",
                task.node
            ));
        }
    }
    losses
}

/// Forgets the tasks of the services that are deployed now, and removes the holders of the volumes
/// that their containers mount.
pub(in crate::run) async fn finish(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
) -> Result<(), Failure> {
    let Prepared { fleet, world, .. } = prepared;
    if !world.has_swarm() {
        return Ok(());
    }
    let Some(mut record) = TaskRecord::read_newest(fleet).await? else { return Ok(()) };
    let state = cluster.retry(|| cluster.agent.project(cluster.project)).await?;
    let deployed = state.deployments.iter().filter(|own| has_arrived(own));
    let names = BTreeSet::from_iter(deployed.map(|own| format!("{}_{}", own.project, own.service)));
    let replaced = Vec::from_iter(
        record.tasks.extract_if(.., |task| names.contains(&task.service.to_lowercase())),
    );
    record.is_finished = record.tasks.is_empty();
    record.write(fleet).await?;
    let mut managers = fleet.docker_nodes().filter(|node| node.is_manager());
    let may_delete = record.is_finished && managers.all(|node| fleet.host(&node.name).is_ok());
    let finished = fleet.hosts.iter().map(async |host| {
        let containers = host.all_containers().await?;
        let used = BTreeSet::from_iter(containers.iter().flat_map(|own| own.volumes.values()));
        let mut taken_over = Vec::new();
        for task in replaced.iter().filter(|task| task.node == host.name) {
            for (target, name) in task.anonymous_volumes() {
                if used.contains(name) {
                    taken_over.push(name);
                } else {
                    cluster.output.notice(&format!(
                        "{}: no container mounts Swarm's volume for {target} on {}; to delete it, \
                         run `docker rm {} && docker volume rm {name}` there",
                        task.service,
                        host.name,
                        holder_name(name)
                    ));
                }
            }
        }
        host.finish_swarm_move(&taken_over, may_delete).await
    });
    all(finished).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Mount, Node, Source};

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
        let record = TaskRecord { tasks, known, ..TaskRecord::default() };
        assert_eq!(record.updated(vec![earlier.clone()]), record.tasks);
        let later = task("h3", Some(1), 1);
        let outlived = vec![record.tasks[0].clone(), later.clone()];
        assert_eq!(record.updated(outlived), record.tasks);
        assert_eq!(record.updated(vec![earlier, later.clone()]), [record.tasks[1].clone(), later]);
    }

    #[test]
    fn an_old_record_needs_a_recent_sighting() {
        let record = TaskRecord::default();
        let seen = [task("h1", Some(1), 5000)];
        assert!(!record.is_doubtful(&seen[0], &[], 60));
        assert!(record.is_doubtful(&seen[0], &[], 5060));
        assert!(!record.is_doubtful(&seen[0], &seen, 5060));
        assert!(record.is_doubtful(&seen[0], &seen, 9000));
    }

    #[test]
    fn a_predecessor_does_not_replace_the_task_of_a_stopped_service() {
        let last = vec![task("h1", Some(1), 9)];
        let mut record = TaskRecord::new(vec![task("h2", Some(1), 1)], &[], last.clone());
        assert_eq!(record.updated(last.clone()), last);
        record.keep_stopped_services(TaskRecord::new(last.clone(), &[], Vec::new()));
        assert_eq!(record.updated(Vec::new()), last);
    }

    #[test]
    fn another_source_in_place_of_the_tasks_volume_is_a_loss() {
        let world = World { nodes: [("h1".into(), Node::default())].into(), ..World::default() };
        let anonymous = "a".repeat(64);
        for (live, source, is_loss) in [
            ("live", Source::Volume("live".into()), false),
            ("live", Source::Volume("other".into()), true),
            ("live", Source::Absolute("/srv".into()), true),
            ("live", Source::Anonymous, true),
            (anonymous.as_str(), Source::Anonymous, false),
            (anonymous.as_str(), Source::Volume("other".into()), true),
            ("v-swarm", Source::Volume("v-{{.Node.ID}}".into()), false),
        ] {
            let mounts = vec![Mount { target: "/data".into(), source, writable: true }];
            let service = Service { mounts, ..Service::default() };
            let volumes = [("/data".into(), live.into())].into();
            let task = SwarmTask { volumes, ..task("h1", Some(1), 1) };
            let losses = replaced_volumes(&service, &task, &world);
            assert_eq!(!losses.is_empty(), is_loss, "{live} and {}", service.mounts[0]);
        }
    }
}
