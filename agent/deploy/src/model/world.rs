//! The observed state of the hosts and the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::types::Deployment;

/// A container of the project, as Docker reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Container {
    /// The full ID.
    pub(crate) id: String,
    /// The name without the suffix of a parked container.
    pub(crate) name: String,
    pub(crate) node: String,
    pub(crate) service: String,
    /// Compose's number of the container. On one host, a newer container has a higher one.
    pub(crate) number: u32,
    pub(crate) state: State,
    pub(crate) health: Option<Health>,
    pub(crate) restarts: u32,
    /// The value for `--restart`. For a parked container, it is the policy to restore.
    pub(crate) restart_policy: String,
    /// Whether the container was stopped and renamed, and is kept only for a rollback.
    pub(crate) parked: bool,
    /// Whether `overlayd up` created the container.
    pub(crate) by_up: bool,
    /// The value of [`VERSION_LABEL`](super::VERSION_LABEL).
    pub(crate) version: Option<String>,
    pub(crate) compose_hash: String,
    pub(crate) image_identity: String,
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
    pub(crate) containers: Vec<Container>,
    pub(crate) volumes: BTreeSet<String>,
    /// Drivers by network name.
    pub(crate) networks: BTreeMap<String, String>,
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
    /// What the host has, or `None` if it is down.
    pub(crate) inventory: Option<Inventory>,
}

/// The observed state of a project. Services are identified by their keys in lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct World {
    /// The node where the command runs.
    pub(crate) local: String,
    pub(crate) nodes: BTreeMap<String, Node>,
    pub(crate) deployments: BTreeMap<String, Deployment>,
    /// The number of containers in gossip by service and node. Every service record has an entry.
    pub(crate) backends: BTreeMap<String, BTreeMap<String, u32>>,
    /// Pinned nodes by service.
    pub(crate) pins: BTreeMap<String, String>,
    /// The services whose records publish ports.
    pub(crate) publishing: BTreeSet<String>,
}
