//! The planner's input and output: the project, the observed cluster, and the plan.
//!
//! A node is identified by its name and a service by its Compose key, unless stated otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::types::Deployment;
use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};
use serde_json::Value;

/// The label that holds [`Service::version`]. The version depends on secrets, so the label lacks
/// the prefix `overlayd.` of gossiped labels.
pub(crate) const VERSION_LABEL: &str = "io.overlayd.version";
/// The label that holds a digest of what a container and its service's definition must agree on.
pub(crate) const CONTRACT_LABEL: &str = "overlayd.contract";
/// The label that identifies the run that created a container.
pub(crate) const RUN_LABEL: &str = "overlayd.run";

/// Returns the SHA-256 of the parts in hex. Each part is prefixed with its length.
pub(crate) fn digest(parts: &[&[u8]]) -> String {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    HEXLOWER.encode(context.finish().as_ref())
}

/// Whether one of the paths is or contains the other.
pub(crate) fn paths_overlap(a: &str, b: &str) -> bool {
    Path::new(a).starts_with(b) || Path::new(b).starts_with(a)
}

/// What the Compose files ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Project {
    pub(crate) name: String,
    /// The active services that have containers.
    pub(crate) services: BTreeMap<String, Service>,
    /// All services of the files, including those of inactive profiles.
    pub(crate) defined: BTreeSet<String>,
    pub(crate) notices: Vec<String>,
}

/// A service's placement, and everything that its containers are created from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) key: String,
    /// The full name of the cluster's service, or `None` if the service is left to the engine.
    pub(crate) record: Option<String>,
    pub(crate) deploy: compose::Deploy,
    pub(crate) kind: Kind,
    /// The services that start first, each with its Compose condition.
    pub(crate) depends_on: BTreeMap<String, &'static str>,
    /// The services whose namespaces or volumes (`volumes_from`) this one uses.
    pub(crate) shares: BTreeSet<String>,
    /// The Compose service without the keys that overlayd implements itself. `$` is not escaped.
    pub(crate) body: Value,
    /// The entries of the top-level `networks` that the service uses.
    pub(crate) networks: Value,
    /// The entries of the top-level `volumes` that the service uses.
    pub(crate) volumes: Value,
    /// The Docker names of the networks that overlayd provides.
    pub(crate) overlay_networks: BTreeSet<String>,
    pub(crate) mounts: Vec<Mount>,
    pub(crate) files: Vec<File>,
    pub(crate) container_name: Option<String>,
    /// What keeps two containers from running on one host, such as "a fixed name".
    pub(crate) exclusive: Option<&'static str>,
    /// The fixed ports that a container takes on its host.
    pub(crate) host_ports: BTreeSet<u16>,
    pub(crate) image: String,
    pub(crate) has_build: bool,
    pub(crate) pull_policy: Option<String>,
    pub(crate) platform: Option<String>,
    /// Compose's hash of the service, or `None` if no container made by Compose is current.
    pub(crate) compose_hash: Option<String>,
    /// The [`Image::identity`], once the service is sealed.
    pub(crate) image_identity: String,
    /// A digest of the settings, image and files, once the service is sealed.
    pub(crate) version: String,
}

/// The [`Service::exclusive`] that also limits a service to one container in the cluster.
pub(crate) const FIXED_ADDRESS: &str = "a fixed address";

/// Whether a service's containers are expected to exit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An exit is a failure.
    #[default]
    Server,
    /// The container must exit with 0.
    Job,
    /// The container may keep running or exit with 0.
    MayExit,
}

/// A mount that holds data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) target: String,
    pub(crate) source: Source,
    pub(crate) writable: bool,
}

/// Where a mount's data is on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Source {
    /// A volume that Docker names.
    #[default]
    Anonymous,
    /// A volume, by its Docker name.
    Volume(String),
    /// A host path.
    Absolute(String),
    /// A path from the host's base directory. It is `.` or starts with `./` or `..`.
    Relative(String),
}

/// A secret, a config or a read-only mount that is copied to the service's hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct File {
    pub(crate) target: String,
    pub(crate) content: Content,
    /// The stated user and group.
    pub(crate) owner: Option<(u32, u32)>,
    /// The permissions, or `None` to keep those of the source.
    pub(crate) mode: Option<u32>,
}

/// The source of a [`File`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// A file or directory on this host.
    Path(PathBuf),
    Text(String),
}

/// The image that all hosts run for a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Image {
    pub(crate) name: String,
    /// A digest of the layers and settings. Docker's image ID depends on the image store.
    pub(crate) identity: String,
    /// The paths that the image declares as volumes.
    pub(crate) volumes: BTreeSet<String>,
    /// The registry's reference, as `REPOSITORY@sha256:HEX`.
    pub(crate) digest: Option<String>,
    /// The platform that the service states, or "" for each host's own.
    pub(crate) platform: String,
    /// The node that has the image.
    pub(crate) source: String,
}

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
    /// The value of [`VERSION_LABEL`].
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

/// The part of a project that a command changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    /// The selected services. An empty set selects all.
    pub(crate) services: BTreeSet<String>,
    /// Whether only this node's containers are replaced, as by `overlayd rollout`.
    pub(crate) local_only: bool,
    /// Whether services that the files no longer define are removed.
    pub(crate) prune: bool,
}

/// The changes that bring the cluster to the state of the files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Every selected service. A service depends only on those of earlier waves.
    pub(crate) waves: Vec<Vec<ServicePlan>>,
    pub(crate) orphans: Vec<Orphan>,
    /// What cannot be done while a node is down. The rest proceeds, and the exit code is 1.
    pub(crate) blocked: Vec<String>,
    pub(crate) notices: Vec<String>,
}

/// The changes to one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServicePlan {
    pub(crate) key: String,
    /// Why an old container stops before its replacement starts, such as "it is a job".
    pub(crate) stop_first: Option<String>,
    /// The containers that were replaced while their node was down. They are removed first.
    pub(crate) fenced: Vec<Container>,
    pub(crate) steps: Vec<Step>,
    /// The stopped containers that no step needs. They are removed last.
    pub(crate) garbage: Vec<Container>,
    /// The node of the only replica, if the service is pinned to another node.
    pub(crate) pin: Option<String>,
    /// The base directory of relative mounts on each reachable node that runs the service.
    pub(crate) bases: BTreeMap<String, String>,
    /// The record to write before the steps.
    pub(crate) during: Deployment,
    /// The record to write after the steps.
    pub(crate) after: Deployment,
}

/// An addition, a removal, or a replacement, which may cross nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) new: Option<New>,
    pub(crate) old: Option<Container>,
}

/// The container that runs after a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum New {
    /// A container to create. `inherit` has the anonymous volumes that it takes over, by target.
    Create { node: String, inherit: BTreeMap<String, String> },
    /// A current container, which may have to be started or awaited.
    Existing(Box<Container>),
}

/// A service that the files no longer define.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Orphan {
    pub(crate) key: String,
    pub(crate) containers: Vec<Container>,
    /// Whether the service stops first, because another one may need its data or ports.
    pub(crate) early: bool,
}
