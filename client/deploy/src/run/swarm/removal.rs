//! Waits until Swarm has released what a plan needs: its services, volumes, networks and ports.

use std::collections::BTreeSet;
use std::time::Duration;

use api::error::{Failure, escape_untrusted};
use api::text::some_of;
use api::types::{ApplyRequest, Dialect};
use codes::ErrorCode;
use tokio::time::{Instant, sleep};

use super::{is_arriving, is_named, swarm_hosts};
use crate::host::swarm::Activity;
use crate::model::{New, Plan, Project, Service, Source, State, World};
use crate::output::all;
use crate::run::cluster::Cluster;
use crate::run::input::{Input, UpOptions};
use crate::run::prepared::Prepared;
use crate::templates::swarm::Task;

const POLL: Duration = Duration::from_millis(250);
/// How long to wait for what only the user can remove.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait while the tasks of removed services use their grace periods.
const STOP_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a port may stay taken after that.
const PORT_TIMEOUT: Duration = Duration::from_secs(15);

/// What a plan needs for itself.
#[derive(Default)]
struct Needs<'a> {
    /// The services that must not run in Swarm too.
    services: Vec<&'a Service>,
    /// Pairs of a node and a volume.
    volumes: BTreeSet<(&'a str, String)>,
    networks: BTreeSet<&'a String>,
}

/// Something of Swarm's that is in the way.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    Service(String),
    /// A manager that does not say whether it will start tasks.
    UnknownServices(String),
    Task {
        service: String,
        node: String,
    },
    /// A task of another service, on a needed volume.
    VolumeUser {
        service: String,
        node: String,
        volume: String,
    },
    Network {
        name: String,
        node: String,
    },
}

impl<'a> Needs<'a> {
    fn for_plan(project: &'a Project, world: &'a World, plan: &'a Plan) -> Self {
        let mut needs = Self::default();
        for planned in plan.waves.iter().flatten() {
            let service = &project.services[&planned.key];
            let replicas = planned.steps.iter().flat_map(|step| &step.new).map(New::place);
            let standbys = planned.standbys.added.iter().map(|node| (node.as_str(), None));
            let places = Vec::from_iter(replicas.chain(standbys));
            if places.is_empty() {
                continue;
            }
            if is_arriving(service, world) {
                needs.services.push(service);
            }
            needs.networks.extend(&service.overlay_networks);
            for mount in &service.mounts {
                let Source::Volume(name) = &mount.source else { continue };
                for &(node, slot) in &places {
                    let task = Task::planned(&world.nodes[node], slot);
                    let volume = task.expand(service, name);
                    if !runs_with_volume(world, &service.key, node, &volume) {
                        needs.volumes.insert((node, volume));
                    }
                }
            }
        }
        needs
    }

    fn obstacle(&self, node: &str, activity: &Activity) -> Option<Obstacle> {
        let is_own = |name: &str| self.services.iter().any(|service| is_named(service, name));
        match activity {
            Activity::Service { name, replicas } => {
                let is_active = is_own(name) && !replicas.starts_with("0/0");
                is_active.then(|| Obstacle::Service(escape_untrusted(name)))
            }
            Activity::UnknownServices => Some(Obstacle::UnknownServices(node.into())),
            Activity::Network { name } => {
                let is_needed = self.networks.contains(name);
                is_needed
                    .then(|| Obstacle::Network { name: escape_untrusted(name), node: node.into() })
            }
            Activity::Container { task, .. } if task.is_empty() => None,
            Activity::Container { service, .. } if is_own(service) => {
                Some(Obstacle::Task { service: escape_untrusted(service), node: node.into() })
            }
            Activity::Container { service, mounts, .. } => {
                let is_needed = |name: &&str| self.volumes.contains(&(node, (*name).to_owned()));
                let volume = escape_untrusted(mounts.split(',').find(is_needed)?);
                Some(Obstacle::VolumeUser {
                    service: escape_untrusted(service),
                    node: node.into(),
                    volume,
                })
            }
        }
    }

    /// Refuses to go on if a task with data is not where the plan assumes.
    fn check_placement(&self, obstacle: &Obstacle, world: &World) -> Result<(), Failure> {
        let Obstacle::Task { service: name, node } = obstacle else { return Ok(()) };
        let service = self.services.iter().find(|service| is_named(service, name));
        let tasks = service.map_or(&[][..], |service| world.swarm_tasks(&service.key));
        if tasks.is_empty() || tasks.iter().any(|task| task.node == *node) {
            return Ok(());
        }
        Err(Failure::new(format!("Swarm has just started {name} on {node}"))
            .because_of("the plan expects its data on another node"))
    }
}

impl Obstacle {
    fn describe(&self) -> String {
        match self {
            Self::Service(name) => format!("service {name}"),
            Self::UnknownServices(node) => format!("services that {node} cannot list"),
            Self::Task { service, node } => format!("a task of {service} on {node}"),
            Self::VolumeUser { service, node, volume } => {
                format!("a task of {service} that uses volume {volume} on {node}")
            }
            Self::Network { name, node } => format!("network {name} on {node}"),
        }
    }

    fn remedy(&self, stack: &str) -> String {
        match self {
            Self::Service(_) => {
                format!("run this command with --prepare, and then `docker stack rm {stack}`")
            }
            Self::UnknownServices(node) => {
                format!("restore Swarm's quorum, or run `docker swarm leave --force` on {node}")
            }
            Self::Task { node, .. } => format!("check `docker ps` on {node}"),
            Self::VolumeUser { service, .. } => {
                format!("move {service} together with {stack}, or scale it to 0 in Swarm")
            }
            Self::Network { name, .. } => format!(
                "prepare and remove all stacks that use it, and run `docker network rm {name}`"
            ),
        }
    }
}

/// Returns when the plan's containers can start. On hosts without a Swarm, it does nothing.
pub(in crate::run) async fn wait(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    input: &Input,
    options: &UpOptions,
) -> Result<(), Failure> {
    let Prepared { project, world, plan, .. } = prepared;
    let needs = Needs::for_plan(project, world, plan);
    let began = Instant::now();
    let mut last_stop = began;
    let mut is_announced = false;
    loop {
        let found = obstacles(prepared, &needs).await?;
        let Some(first) = found.first() else { break };
        found.iter().try_for_each(|obstacle| needs.check_placement(obstacle, world))?;
        if matches!(first, Obstacle::Task { .. }) {
            last_stop = Instant::now();
        }
        let is_late = match options.timeout {
            Some(limit) => began.elapsed() > limit,
            None => began.elapsed() > STOP_TIMEOUT || last_stop.elapsed() > TIMEOUT,
        };
        if is_late {
            let message = format!("Swarm still has {}", describe(&found));
            return Err(Failure::new(message).hint(first.remedy(&project.name)));
        }
        if !is_announced {
            cluster.output.explain(&format!("Waiting for Swarm to remove {}", describe(&found)));
            if matches!(first, Obstacle::Service(_)) {
                cluster.output.notice(
                    "`docker stack rm` deletes anonymous volumes and the stack's secrets; unless \
                     you have run this command with --prepare, interrupt it and do that first",
                );
            }
            is_announced = true;
        }
        sleep(POLL).await;
    }
    match options.taken_ports {
        Some(_) => await_ports(cluster, &input.request).await,
        None => Ok(()),
    }
}

/// Says what a deployment would wait for.
pub(in crate::run) async fn preview(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
) -> Result<(), Failure> {
    let Prepared { project, world, plan, .. } = prepared;
    let mut found = obstacles(prepared, &Needs::for_plan(project, world, plan)).await?;
    found.retain(|obstacle| !matches!(obstacle, Obstacle::Task { .. }));
    if !found.is_empty() {
        let names = describe(&found);
        cluster.output.notice(&format!("the deployment will wait for Swarm to remove {names}"));
    }
    Ok(())
}

async fn obstacles(prepared: &Prepared, needs: &Needs<'_>) -> Result<Vec<Obstacle>, Failure> {
    if prepared.project.dialect != Dialect::Swarm {
        return Ok(Vec::new());
    }
    let hosts = swarm_hosts(&prepared.fleet, &prepared.world);
    let listed = all(hosts.iter().map(|host| host.swarm_activity(!needs.services.is_empty())));
    let mut found = BTreeSet::new();
    for (host, activities) in hosts.iter().zip(listed.await?) {
        found.extend(activities.iter().filter_map(|line| needs.obstacle(&host.name, line)));
    }
    let mut found = Vec::from_iter(found);
    found.dedup_by(|a, b| match (a, b) {
        (Obstacle::Network { name, .. }, Obstacle::Network { name: other, .. }) => name == other,
        _ => false,
    });
    Ok(found)
}

/// Whether the service `key` already uses a volume on `node`. A task that has it too is no new
/// conflict.
fn runs_with_volume(world: &World, key: &str, node: &str, volume: &str) -> bool {
    world.all_containers().any(|container| {
        container.service == key
            && container.node == node
            && container.state == State::Running
            && container.volumes.values().any(|own| own == volume)
    })
}

fn describe(obstacles: &[Obstacle]) -> String {
    some_of(&Vec::from_iter(obstacles.iter().map(Obstacle::describe)))
}

/// Waits until the published ports are free. Any other refusal is left to the deployment.
async fn await_ports(cluster: &Cluster<'_>, request: &ApplyRequest) -> Result<(), Failure> {
    let request = ApplyRequest { dry_run: true, ..request.clone() };
    let began = Instant::now();
    while let Err(error) = cluster.agent.apply(&request).await
        && error.has_code(ErrorCode::PortTaken)
    {
        if began.elapsed() > PORT_TIMEOUT {
            return Err(error.into());
        }
        sleep(POLL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Container, Inventory, Node};

    fn container(task: &str, service: &str, mounts: &str) -> Activity {
        Activity::Container {
            name: String::new(),
            task: task.into(),
            service: service.into(),
            mounts: mounts.into(),
            networks: String::new(),
        }
    }

    #[test]
    fn only_a_running_container_already_shares_its_volume() {
        for (state, expected) in [(State::Running, true), (State::Exited(0), false)] {
            let backup = Container {
                service: "backup".into(),
                node: "h1".into(),
                state,
                volumes: [("/data".into(), "data".into())].into(),
                ..Container::default()
            };
            let inventory = Some(Inventory { containers: vec![backup], ..Inventory::default() });
            let node = Node { inventory, ..Node::default() };
            let world = World { nodes: [("h1".into(), node)].into(), ..World::default() };
            assert_eq!(runs_with_volume(&world, "backup", "h1", "data"), expected);
            assert!(!runs_with_volume(&world, "db", "h1", "data"));
            assert!(!runs_with_volume(&world, "backup", "h2", "data"));
        }
    }

    #[test]
    fn only_the_same_services_and_volumes_are_in_the_way() {
        let db = Service { project: "shop".into(), key: "db".into(), ..Service::default() };
        let volumes = [("h1", "data".to_owned())].into();
        let needs = Needs { services: vec![&db], volumes, ..Needs::default() };
        let blocks = |node, activity| needs.obstacle(node, &activity).is_some();
        assert!(blocks("h2", container("id", "Shop_db", "")));
        assert!(blocks("h1", container("id", "backup", "/etc,data")));
        assert!(!blocks("h2", container("id", "backup", "data")));
        assert!(!blocks("h1", container("id", "backup", "data2")));
        assert!(!blocks("h1", container("", "shop_db", "data")), "overlayd's own container");
        let service =
            |count: &str| Activity::Service { name: "shop_db".into(), replicas: count.into() };
        assert!(blocks("h1", service("0/1")), "Swarm is about to restart it");
        assert!(!blocks("h1", service("0/0")));
    }
}
