//! A cluster in memory that executes plans, for the planner's tests.

use api::compose::PROJECT;
use api::error::Failure;
use api::types::Deployment;
use compose::{Attribute, Constraint, Deploy, Dialect, Failover};
use serde_json::json;

use super::{observed, replaced};
use crate::model::{
    Capacity, Container, Inventory, Kind, Mount, New, Node, Plan, Project, Resources, Scope,
    Service, ServicePlan, Snapshot, Source, State, Step, World,
};
use crate::templates::swarm::{Task, instance};

pub(super) const NODES: [&str; 3] = ["h1", "h2", "h3"];

/// Three nodes, of which h1 is the manager and runs the commands.
pub(super) struct Cluster {
    pub(super) project: Project,
    /// The true state, which includes the inventories of the nodes that are down.
    pub(super) world: World,
    pub(super) down: Vec<&'static str>,
    pub(super) scope: Scope,
    created: u32,
    /// The number of commands before the run is killed.
    commands_left: usize,
}

impl Cluster {
    pub(super) fn new(services: impl IntoIterator<Item = Service>) -> Self {
        let node = |name: &str| Node {
            id: format!("id-{name}"),
            name: name.into(),
            manager: name == "h1",
            inventory: Some(Inventory { default_base: "/base".into(), ..Inventory::default() }),
            capacity: Capacity { unreserved: cpus(2), ..Capacity::default() },
            ..Node::default()
        };
        let nodes = NODES.map(|name| (name.to_owned(), node(name))).into();
        let mut cluster = Self {
            project: Project { name: "shop".into(), ..Project::default() },
            world: World { local: "h1".into(), nodes, ..World::default() },
            down: Vec::new(),
            scope: Scope::default(),
            created: 0,
            commands_left: 0,
        };
        cluster.define(services);
        cluster
    }

    /// Replaces the services of the Compose files.
    pub(super) fn define(&mut self, services: impl IntoIterator<Item = Service>) {
        self.project.services =
            services.into_iter().map(|service| (service.key.clone(), service)).collect();
        self.project.defined = self.project.services.keys().cloned().collect();
    }

    pub(super) fn service(&mut self, key: &str) -> &mut Service {
        self.project.services.get_mut(key).expect("a defined service")
    }

    pub(super) fn record(&mut self, key: &str) -> &mut Deployment {
        self.world.deployments.get_mut(key).expect("a deployed service")
    }

    pub(super) fn node(&mut self, name: &str) -> &mut Node {
        self.world.nodes.get_mut(name).expect("a member")
    }

    pub(super) fn host(&mut self, name: &str) -> &mut Inventory {
        self.node(name).inventory.as_mut().expect("the true state has all inventories")
    }

    /// The running containers of a service, including those on nodes that are down.
    pub(super) fn running(&self, key: &str) -> Vec<Container> {
        let all = observed::containers(&self.world);
        all.filter(|container| container.service == key && container.state == State::Running)
            .cloned()
            .collect()
    }

    pub(super) fn plan(&self) -> Result<Plan, Failure> {
        let mut seen = self.world.clone();
        for node in seen.nodes.values_mut().filter(|node| self.down.contains(&node.name.as_str())) {
            node.inventory = None;
        }
        super::plan(&self.project, &seen, &self.scope)
    }

    /// Executes at most `commands` commands of a plan. Returns `None` if that was not all.
    pub(super) fn execute(&mut self, plan: &Plan, commands: usize) -> Option<()> {
        self.commands_left = commands;
        let services = || plan.waves.iter().flatten();
        for service in services() {
            service.fenced.iter().try_for_each(|container| self.remove(container))?;
            let mut interim = service.during.clone();
            replaced::give_up_slots(&mut interim, service);
            self.world.deployments.insert(&service.key, interim);
            service.steps.iter().try_for_each(|step| self.step(service, step))?;
            self.command()?;
            let mut record = service.after.clone();
            let created = self.replace_standbys(service);
            if let Some(failover) = &mut record.failover {
                failover.standbys.extend(created.iter().map(Container::as_standby));
            }
            self.world.deployments.insert(&service.key, record);
        }
        let parked = services().flat_map(|service| &service.steps).flat_map(|step| &step.old);
        parked
            .chain(services().flat_map(|service| &service.garbage))
            .try_for_each(|container| self.remove(container))
    }

    /// Removes the old standbys, and returns the new ones.
    fn replace_standbys(&mut self, plan: &ServicePlan) -> Vec<Container> {
        for old in plan.standbys.old() {
            self.host(&old.node).standbys.retain(|standby| standby.id != old.id);
        }
        let created = plan.standbys.added.iter().map(|node| {
            let standby = self.create(&plan.key, node).clone();
            let host = self.host(node);
            host.standbys.extend(host.containers.pop());
            standby
        });
        created.collect()
    }

    fn step(&mut self, plan: &ServicePlan, step: &Step) -> Option<()> {
        let new = match &step.new {
            Some(New::Create { node, slot, inherit }) => {
                self.command()?;
                let container = self.create_in_slot(&plan.key, node, *slot);
                container.volumes.extend(inherit.clone());
                container.directory.clone_from(&plan.bases[node]);
                Some(container.clone())
            }
            Some(New::Existing(container)) => Some((**container).clone()),
            None => None,
        };
        if plan.stop_first.is_some() {
            step.old.iter().try_for_each(|old| self.park(old))?;
            new.iter().try_for_each(|new| self.start(new))
        } else {
            new.iter().try_for_each(|new| self.start(new))?;
            step.old.iter().try_for_each(|old| self.park(old))
        }
    }

    pub(super) fn create(&mut self, key: &str, node: &str) -> &mut Container {
        self.create_in_slot(key, node, None)
    }

    fn create_in_slot(&mut self, key: &str, node: &str, slot: Option<u32>) -> &mut Container {
        self.created += 1;
        let task = Task::planned(&self.world.nodes[node], slot);
        let service = instance(&self.project.services[key], task).into_owned();
        let number = self.created;
        let mut container = Container {
            id: number.to_string(),
            name: format!("{key}-{number}"),
            node: node.into(),
            service: key.into(),
            number,
            slot,
            reservation: service.reservation,
            snapshot: Snapshot::new(
                json!({"Created": format!("{number:08}"), "Config": {"Labels": {PROJECT: "shop"}}}),
            ),
            by_up: true,
            version: Some(service.version),
            ..Container::default()
        };
        let host = self.host(node);
        for Mount { target, source, .. } in service.mounts {
            match source {
                Source::Anonymous => container.volumes.insert(target, format!("anonymous{number}")),
                Source::Volume(name) => container.volumes.insert(target, name),
                Source::Absolute(at) | Source::Relative(at) => container.binds.insert(target, at),
            };
        }
        for owner in service.shares {
            let is_owner = |container: &&Container| {
                container.service == owner && container.state == State::Running
            };
            let owner = host.containers.iter().rfind(is_owner).expect("the owner runs here");
            container.shares.insert(owner.id.clone());
        }
        host.volumes.extend(container.volumes.values().cloned());
        host.containers.push(container);
        host.containers.last_mut().expect("just pushed")
    }

    /// Starts a container, and checks that it does not overlap with the one that it replaces.
    fn start(&mut self, new: &Container) -> Option<()> {
        let service = self.project.services[&new.service].clone();
        let running = self.running(&new.service);
        let mut twins = running.iter().filter(|other| other.slot == new.slot && other.id != new.id);
        // The agent of a node that was given up stops its containers when it returns.
        let replaced = &self.world.deployments[&new.service].replaced;
        let twin = twins.find(|twin| !replaced.contains(&twin.node));
        assert!(!service.uses_slot || twin.is_none(), "{new:?} starts beside {twin:?}");
        let others: Vec<_> =
            running.iter().filter(|container| container.node == new.node).collect();
        if others.iter().all(|other| other.id != new.id) && !others.is_empty() {
            assert!(service.exclusive.is_none(), "{new:?} starts beside {others:?}");
            let mut volumes = others.iter().flat_map(|other| other.volumes.values());
            let is_taken = |name: &String| new.volumes.values().any(|own| own == name);
            assert!(
                !volumes.any(|volume| volume.starts_with("anonymous") && is_taken(volume)),
                "{new:?}"
            );
        }
        let container = self.find(new)?;
        container.health = None;
        container.state =
            if service.kind == Kind::Server { State::Running } else { State::Exited(0) };
        Some(())
    }

    fn park(&mut self, old: &Container) -> Option<()> {
        let container = self.find(old)?;
        if container.state == State::Running {
            container.state = State::Exited(0);
        }
        self.find(old)?.parked = true;
        Some(())
    }

    fn remove(&mut self, old: &Container) -> Option<()> {
        self.find(old)?;
        self.host(&old.node).containers.retain(|container| container.id != old.id);
        Some(())
    }

    /// Spends a command on a container.
    fn find(&mut self, wanted: &Container) -> Option<&mut Container> {
        self.command()?;
        assert!(!self.down.contains(&wanted.node.as_str()), "{} is down", wanted.node);
        let found = self
            .host(&wanted.node)
            .containers
            .iter_mut()
            .find(|container| container.id == wanted.id);
        assert!(found.is_some(), "{wanted:?} is gone");
        found
    }

    fn command(&mut self) -> Option<()> {
        self.commands_left = self.commands_left.checked_sub(1)?;
        Some(())
    }
}

pub(super) fn stateless(key: &str, replicas: u32) -> Service {
    let deploy = Deploy { replicas, ..Deploy::default() };
    Service { key: key.into(), deploy, version: "1".into(), ..Service::default() }
}

pub(super) fn stateful(key: &str, replicas: u32, source: Source) -> Service {
    let mounts = vec![Mount { target: "/data".into(), source, writable: true }];
    Service { mounts, ..stateless(key, replicas) }
}

pub(super) fn hostname(equal: bool, node: &str) -> Vec<Constraint> {
    vec![Constraint { key: Attribute::Hostname, equal, value: node.into() }]
}

/// A service in the Swarm dialect.
pub(super) fn swarm(service: Service) -> Service {
    Service { dialect: Dialect::Swarm, ..service }
}

pub(super) fn with_default_failover(mut service: Service) -> Service {
    service.deploy.failover = Some(Failover::default());
    service.deploy.failover_by_default = true;
    swarm(service)
}

/// A service with the volume `KEY-SLOT`.
pub(super) fn with_slot_volume(key: &str, replicas: u32) -> Service {
    let source = Source::Volume(key.to_owned() + "-{{.Task.Slot}}");
    Service { uses_slot: true, ..swarm(stateful(key, replicas, source)) }
}

pub(super) fn cpus(count: u64) -> Resources {
    Resources { millicpus: count * 1000, memory_bytes: 0 }
}
