//! The observed state of the hosts and the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::compose::{PROJECT, STANDBY};
use api::error::escape_untrusted;
use api::types::{DataMoves, Deployment, JobVersion, Standby, StandbyState, UnclaimedVolume};

use super::{
    ByService, Capacity, JobHistory, Kind, MODE_LABEL, ReplicaName, ReplicaSelector, Resources,
    SWARM_DRIVER, ServiceName, Snapshot, SwarmTask, unique_name,
};

/// A container of the project, as Docker reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Container {
    /// The full ID.
    pub(crate) id: String,
    /// Docker's name, without the suffix of a parked container. Messages use [`Self::replica`].
    pub(crate) name: String,
    pub(crate) node: String,
    pub(crate) service: String,
    /// Compose's number of the container. On one host, a newer container has a higher one.
    pub(crate) number: u32,
    /// The replica's number in the cluster, if its service [has slots](super::Service::has_slots).
    pub(crate) slot: Option<u32>,
    pub(crate) reservation: Resources,
    pub(crate) state: State,
    pub(crate) health: Option<Health>,
    pub(crate) restarts: u32,
    /// The value for `--restart`. For a parked container, it is the policy to restore.
    pub(crate) restart_policy: String,
    /// Whether the container was stopped and renamed, and is kept only for a rollback. It may have
    /// been pruned since, and then exists only as its saved snapshot.
    pub(crate) parked: bool,
    /// Whether a run was interrupted while it parked or restored the container. Unless it runs, it
    /// counts as parked, although it may have its name and its restart policy.
    pub(crate) is_half_parked: bool,
    /// Whether a parked container was failing or stopped before it was parked.
    pub(crate) had_failed: bool,
    /// Whether the container is paused, dead or being removed. Docker cannot start such a one.
    pub(crate) is_stuck: bool,
    /// Whether a copied file that the container mounts is missing on its host.
    pub(crate) lacks_files: bool,
    /// Whether the container has started with an older version of a writable file.
    pub(crate) has_outdated_file: bool,
    /// The ID of the removed container from which a rollback created this one.
    pub(crate) original: Option<String>,
    pub(crate) snapshot: Snapshot,
    /// Whether `overlayd up` created the container.
    pub(crate) by_up: bool,
    /// The value of [`VERSION_LABEL`](super::VERSION_LABEL).
    pub(crate) version: Option<String>,
    pub(crate) compose_hash: String,
    pub(crate) image_identity: String,
    /// The references by which the image can be pulled again.
    pub(crate) image_digests: Vec<String>,
    /// The project directory that Compose created the container with.
    pub(crate) directory: String,
    /// Volume names by target.
    pub(crate) volumes: BTreeMap<String, String>,
    /// Host paths by target.
    pub(crate) binds: BTreeMap<String, String>,
    /// The IDs of the containers whose namespaces or volumes this one uses.
    pub(crate) shares: BTreeSet<String>,
    /// The longest time that Docker's health check needs for a verdict, or zero without a check.
    pub(crate) check_time: Duration,
    /// Whether the container's backend is drained.
    pub(crate) draining: bool,
    /// What the cluster reports about a listed standby.
    pub(crate) standby_state: Option<StandbyState>,
}

impl Container {
    /// The ID in the form that records use.
    pub(crate) fn short_id(&self) -> String {
        format!("{:.12}", self.id)
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.snapshot.label(key)
    }

    /// The names of its networks, in lower case.
    pub(crate) fn network_names(&self) -> BTreeSet<String> {
        self.snapshot.network_settings.networks.keys().map(|name| name.to_lowercase()).collect()
    }

    /// The name by which messages call the container.
    pub(crate) fn replica(&self) -> String {
        let mode = self.label(MODE_LABEL).unwrap_or_default();
        unique_name(self.replica_name(&self.full_service()), mode, &self.id)
    }

    pub(crate) fn is_selected_by(&self, selector: &ReplicaSelector) -> bool {
        selector.selects(self.replica_name(&self.full_service()), &self.id)
    }

    fn replica_name<'a>(&'a self, service: &'a str) -> ReplicaName<'a> {
        ReplicaName { service, slot: self.slot, is_standby: self.is_standby(), node: &self.node }
    }

    fn full_service(&self) -> String {
        let project = escape_untrusted(self.label(PROJECT).unwrap_or_default());
        format!("{project}_{}", ServiceName::new(&self.service))
    }

    /// The value of [`REPLICA_LABEL`](super::REPLICA_LABEL), if it has the form that `up` writes.
    pub(crate) fn tag(&self) -> Option<&str> {
        let tag = self.label(super::REPLICA_LABEL)?;
        (tag.len() == 16 && tag.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(tag)
    }

    /// The time of the last start, as Docker prints it.
    pub(crate) fn started_at(&self) -> &str {
        &self.snapshot.state.started_at
    }

    pub(crate) fn is_standby(&self) -> bool {
        self.label(STANDBY).is_some()
    }

    /// The container's entry in a list of standbys.
    pub(crate) fn as_standby(&self) -> Standby {
        Standby { node: self.node.clone(), container: self.short_id() }
    }

    pub(crate) fn is_listed_as(&self, listed: &Standby) -> bool {
        self.node == listed.node && self.short_id() == listed.container
    }

    pub(crate) fn condition(&self) -> Condition {
        match (self.state, self.health) {
            (State::Exited(_), _) if self.parked && !self.had_failed => Condition::Parked,
            (State::Created | State::Exited(_), _) => Condition::Stopped,
            (State::Restarting, _) | (_, Some(Health::Unhealthy)) => Condition::Failing,
            _ if self.is_stuck => Condition::Failing,
            (_, Some(Health::Starting)) if self.restarts > 0 => Condition::Failing,
            (_, Some(Health::Starting)) => Condition::Starting,
            (State::Running, _) => Condition::Working,
        }
    }

    /// Whether the container runs, or has completed as a service of this `kind` can.
    pub(crate) fn has_run_as(&self, kind: Kind) -> bool {
        match self.state {
            State::Running | State::Restarting => true,
            State::Exited(0) => kind != Kind::Server,
            State::Exited(_) | State::Created => false,
        }
    }

    /// Whether the container does not work, or did not work before it was parked.
    pub(crate) fn is_failing(&self) -> bool {
        self.condition() >= Condition::Failing
    }
}

/// The form of a node ID or a volume name in a record's `data_ranks`. A worker chooses the names of
/// its volumes, and must not make the record invalid.
pub(crate) fn rank_key(name: &str) -> String {
    name.chars().filter(char::is_ascii).take(12).collect()
}

/// Short container IDs by node.
pub(crate) type ContainerIds = BTreeMap<String, BTreeSet<String>>;

pub(crate) fn add_ids(ids: &mut ContainerIds, containers: &[Container]) {
    for container in containers {
        ids.entry(container.node.clone()).or_default().insert(container.short_id());
    }
}

/// How well a container works, from best to worst. Every choice between containers uses this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    Working,
    /// The container runs, and its health check has no verdict yet.
    Starting,
    /// The container worked until it was parked.
    Parked,
    /// The container crashes in a loop, is unhealthy, or is paused.
    Failing,
    Stopped,
}

/// The state of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum State {
    #[default]
    Created,
    /// The container is running or paused.
    Running,
    Restarting,
    Exited(i32),
}

/// The result of Docker's health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Starting,
    Healthy,
    Unhealthy,
}

/// What a host has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Inventory {
    /// The containers other than standbys.
    pub(crate) containers: Vec<Container>,
    pub(crate) standbys: Vec<Container>,
    pub(crate) volumes: BTreeSet<String>,
    /// Drivers by network name.
    pub(crate) networks: BTreeMap<String, String>,
    /// Whether the host has a task of Docker Swarm, or the project's record of such tasks.
    pub(crate) has_swarm_tasks: bool,
    pub(crate) hostname: String,
    /// The output of `uname -m`.
    pub(crate) architecture: String,
    /// The base directory of relative mounts, unless the project already has one on the host.
    pub(crate) default_base: String,
}

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) manager: bool,
    pub(crate) drained: bool,
    pub(crate) labels: BTreeMap<String, String>,
    /// Whether the member has no Docker. It counts as down, and no service is eligible for it.
    pub(crate) lacks_docker: bool,
    /// What the host has, or `None` if it is down.
    pub(crate) inventory: Option<Inventory>,
    /// Why it has no inventory, if it has none.
    pub(crate) absence: Absence,
    pub(crate) capacity: Capacity,
}

/// Why a command leaves a node out. Plans treat all causes as down, but messages must not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Absence {
    #[default]
    Down,
    /// Its containers run, but its agent does not respond.
    AgentLost,
    /// It has `--skip-host`, or is not needed.
    Skipped,
    /// The login or a check has failed.
    Unusable,
}

impl std::fmt::Display for Absence {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Down => "down",
            Self::AgentLost => "up without its agent",
            Self::Skipped => "skipped",
            Self::Unusable => "unusable",
        })
    }
}

impl Node {
    /// Whether the host has a trace of Docker Swarm.
    pub(crate) fn has_swarm(&self) -> bool {
        self.inventory.as_ref().is_some_and(|host| {
            host.has_swarm_tasks || host.networks.values().any(|driver| driver == SWARM_DRIVER)
        })
    }

    /// The output of `uname -m`, unless the node is down.
    pub(crate) fn architecture(&self) -> Option<&str> {
        self.inventory.as_ref().map(|inventory| inventory.architecture.as_str())
    }
}

/// The observed state of a project.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct World {
    /// The node where the command runs.
    pub(crate) local: String,
    pub(crate) nodes: BTreeMap<String, Node>,
    pub(crate) deployments: ByService<Deployment>,
    /// Whether a node is down, and the protocol level is too low for the records' `outdated`.
    pub(crate) is_outdated_list_missing: bool,
    /// What has completed of each selected service.
    pub(crate) jobs: ByService<JobHistory>,
    /// The containers in gossip by service, without standbys. Every service record has an entry.
    pub(crate) backends: ByService<ContainerIds>,
    /// Pinned nodes by service.
    pub(crate) pins: ByService<String>,
    /// The services whose records publish ports.
    pub(crate) publishing: BTreeSet<ServiceName>,
    pub(crate) moves: DataMoves,
    /// The old and incomplete copies that other projects' moves have left.
    pub(crate) foreign_moves: DataMoves,
    /// The copies that other projects still mark, although they were deleted, by node.
    pub(crate) deleted_foreign_copies: BTreeMap<String, BTreeSet<String>>,
    /// The last tasks of each service that comes from Docker Swarm with data.
    pub(crate) swarm_tasks: ByService<Vec<SwarmTask>>,
    /// The data that those tasks have lost since `--prepare`.
    pub(crate) swarm_losses: ByService<Vec<String>>,
}

impl World {
    pub(crate) fn has_swarm(&self) -> bool {
        self.nodes.values().any(Node::has_swarm)
    }

    pub(crate) fn swarm_tasks(&self, key: &str) -> &[SwarmTask] {
        self.swarm_tasks.get(key).map_or(&[], Vec::as_slice)
    }

    /// Whether the container mounts an old or incomplete copy of moved data.
    pub(crate) fn has_stale_data(&self, container: &Container) -> bool {
        let mut sources = container.volumes.values().chain(container.binds.values());
        sources.any(|name| self.is_stale(&container.node, name))
    }

    /// Whether a move of any project has left this volume or path old or incomplete.
    pub(crate) fn is_stale(&self, node: &str, name: &str) -> bool {
        self.moves.is_stale(node, name) || self.foreign_moves.is_stale(node, name)
    }

    /// Whether any project has moved this volume or path away from `node`.
    pub(crate) fn is_old(&self, node: &str, name: &str) -> bool {
        self.moves.is_old(node, name) || self.foreign_moves.is_old(node, name)
    }

    /// Whether `node` is reachable, and has no volume of this name.
    pub(crate) fn lacks_volume(&self, node: &str, name: &str) -> bool {
        let inventory = self.nodes.get(node).and_then(|node| node.inventory.as_ref());
        inventory.is_some_and(|inventory| !inventory.volumes.contains(name))
    }

    /// The anonymous volumes that wait on `node` for the next replicas of the service `key`.
    pub(crate) fn unclaimed(
        &self,
        key: &str,
        node: &str,
    ) -> impl Iterator<Item = &UnclaimedVolume> {
        // A task or a rollout reads a record that may still list deleted volumes.
        self.adoptable(key, node).filter(move |UnclaimedVolume { node, name, .. }| {
            !self.moves.is_stale(node, name) && !self.lacks_volume(node, name)
        })
    }

    /// As [`Self::unclaimed`], with the copies that moves have left behind, oldest first.
    pub(crate) fn adoptable(
        &self,
        key: &str,
        node: &str,
    ) -> impl Iterator<Item = &UnclaimedVolume> {
        let all = self.moves.unclaimed.iter();
        all.filter(move |volume| volume.node == node && volume.service.eq_ignore_ascii_case(key))
    }

    /// Whether its service's record lists the container. One that `rollout` created is not listed.
    pub(crate) fn records_replica(&self, container: &Container) -> bool {
        let record = self.deployments.get(&container.service);
        let ids = record.and_then(|record| record.containers.get(&container.node));
        ids.is_some_and(|ids| ids.contains(&container.short_id()))
    }

    /// The number of replicas of the service `key` that its record places on each node. The backends
    /// stand in for a service that `up` has not deployed.
    pub(crate) fn placement(&self, key: &str) -> BTreeMap<&str, usize> {
        if let Some(record) = self.deployments.get(key).filter(|record| !record.nodes.is_empty()) {
            let counts = record.nodes.iter();
            return counts.map(|(node, count)| (node.as_str(), *count as usize)).collect();
        }
        let backends = self.backends.get(key).into_iter().flatten();
        backends.map(|(node, ids)| (node.as_str(), ids.len())).collect()
    }

    /// Whether the records place any container.
    pub(crate) fn is_deployed(&self) -> bool {
        self.deployments.values().any(|record| !record.nodes.is_empty())
    }

    pub(crate) fn is_down(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.inventory.is_none())
    }

    /// Why a node [is down](Self::is_down).
    pub(crate) fn absence(&self, node: &str) -> Absence {
        self.nodes.get(node).map(|node| node.absence).unwrap_or_default()
    }

    /// The same for several nodes, as in `down or skipped`.
    pub(crate) fn absences(&self, nodes: &[impl AsRef<str>]) -> String {
        let all = nodes.iter().map(|node| self.absence(node.as_ref()).to_string());
        Vec::from_iter(BTreeSet::from_iter(all)).join(" or ")
    }

    /// The containers on the reachable nodes, including the standbys.
    pub(crate) fn all_containers(&self) -> impl Iterator<Item = &Container> {
        let inventories = self.nodes.values().flat_map(|node| &node.inventory);
        inventories.flat_map(|inventory| inventory.containers.iter().chain(&inventory.standbys))
    }

    /// The versions that the record of the service `key` lists.
    pub(crate) fn job_versions(&self, key: &str) -> &[JobVersion] {
        self.deployments.get(key).map_or(&[], |record| &record.job_versions)
    }

    /// The standbys that a service's record lists.
    pub(crate) fn listed_standbys(&self, name: &str) -> &[Standby] {
        let failover = self.deployments.get(name).and_then(|record| record.failover.as_ref());
        failover.map_or(&[], |failover| &failover.standbys)
    }

    /// Whether a record lists a standby on `node`.
    pub(crate) fn lists_standby_on(&self, node: &str) -> bool {
        let mut listed = self.deployments.keys().flat_map(|name| self.listed_standbys(name));
        listed.any(|standby| standby.node == node)
    }
}
