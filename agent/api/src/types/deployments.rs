//! What `overlayd up` reads from the cluster and records in it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{DataMoves, JobVersion, RunHistory, ServiceRequest};

/// Where `overlayd up` placed the containers of a service. Nodes are given by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    /// The project's name.
    pub project: String,
    /// The service's name within the project, in lower case. The service need not be applied.
    pub service: String,
    /// The number of containers that should be running; 0 for a job and after `overlayd down`.
    #[serde(default)]
    pub replicas: u32,
    /// The number of containers on each node.
    #[serde(default)]
    pub nodes: BTreeMap<String, u32>,
    /// The nodes that hold the service's data, each with its base directory for relative mounts.
    /// The directory is empty if the service has no such mount.
    #[serde(default)]
    pub data: BTreeMap<String, String>,
    /// The nodes whose containers were replaced while the node was down. The containers that
    /// `overlayd up` started there get no traffic.
    #[serde(default)]
    pub replaced: BTreeSet<String>,
    /// The standbys, if the service fails over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
    /// The short IDs of the replicas on each node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub containers: BTreeMap<String, BTreeSet<String>>,
    /// The short IDs of the containers that were replaced while their node was down. Their agents
    /// stop them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replaced_containers: BTreeMap<String, BTreeSet<String>>,
    /// The node of each replica slot, in the Swarm dialect.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub slots: BTreeMap<u32, String>,
    /// The versions whose containers may complete, oldest first. There are at most 12. Up to 500 of
    /// their tasks are stored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub job_versions: Vec<JobVersion>,
    /// The rank of each copy of the service's data; the lowest has been in use the longest. A key
    /// is the first 12 bytes of a node's ID or of an anonymous volume's name, or `#` and a slot. The
    /// lowest 256 are stored. A request with `data` and without ranks keeps
    /// the stored ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub data_ranks: BTreeMap<String, u32>,
    /// The removed nodes that held the service's data. A request keeps them if it lists any.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lost_data: BTreeSet<String>,
    /// The container paths whose anonymous volumes are deleted with their containers. Up to 16
    /// paths of at most 255 bytes are stored.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub disposable: BTreeSet<String>,
    /// Whether a run has begun to change the service's containers, and has neither finished nor
    /// undone that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfinished: bool,
    /// The size of the cluster at which standbys may fit, if the service lacks its default failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hosts_for_failover: Option<u32>,
    /// Whether the containers mount the Swarm socket.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mounts_swarm_socket: bool,
    /// The stored secrets and configs that the containers mount, as `secret/NAME` or `config/NAME`.
    /// They are stored from protocol level 7.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stored_values: BTreeSet<String>,
    /// Whether the files state `failover`, and so accept extra copies. It is stored from protocol
    /// level 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failover_stated: bool,
    /// The container paths whose mounts may hold data on the nodes in `data`, each with its volume
    /// or host path. That is empty for an anonymous or read-only mount. Without the map, any mount
    /// may hold data. It is stored from protocol level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_paths: Option<BTreeMap<String, String>>,
    /// The nodes that were down during an update, and whose replicas may have an earlier version.
    /// They are stored from protocol level 7.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub outdated: BTreeSet<String>,
}

/// The stopped containers that agents start in place of a service's missing replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// The standbys, in the order in which they start. There are at most 256.
    #[serde(default)]
    pub standbys: Vec<Standby>,
    /// How long a replica must be missing: from 5 s to 1 hour.
    pub delay_ms: u64,
    /// Whether the service receives connections, so that a drained node's replicas are missing.
    #[serde(default)]
    pub receives_connections: bool,
    /// The TCP ports on which a standby without a health check must listen to be ready.
    #[serde(default)]
    pub ports: BTreeSet<u16>,
    /// Whether `overlayd up` is replacing the service's containers.
    #[serde(default)]
    pub updating: bool,
}

impl Failover {
    /// The most standbys of one service.
    pub const MAX_STANDBYS: usize = 256;
    /// The most `ports` that a standby waits for.
    pub const MAX_PORTS: usize = 16;
    /// The valid values of `delay_ms`.
    pub const DELAYS_MS: RangeInclusive<u64> = 5_000..=3_600_000;
    /// The delay of a service that states none.
    pub const DEFAULT_DELAY_MS: u64 = 10_000;
    /// The delay of idle standbys while replicas take over from running ones. The record still counts
    /// the replicas of the failed host, so the usual delay would start a standby beside the new replica.
    pub const TAKE_OVER_DELAY_MS: u64 = 600_000;
}

/// A stopped copy of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// The node that has it.
    pub node: String,
    /// Its container ID, in the short form of 12 digits.
    pub container: String,
}

/// How well a service's standbys protect it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverStatus {
    /// The standbys, in the order in which they start.
    pub standbys: Vec<StandbyStatus>,
    /// The nodes whose failure would leave the service with too few replicas.
    pub critical_nodes: Vec<String>,
}

impl FailoverStatus {
    /// The standbys that are in `state`.
    pub fn standbys_in(&self, state: StandbyState) -> impl Iterator<Item = &StandbyStatus> {
        self.standbys.iter().filter(move |standby| standby.state == state)
    }

    /// The number of standbys in each state, such as `1 idle, 1 running`, or `none`.
    pub fn summary(&self) -> String {
        let counts = StandbyState::ALL.iter().filter_map(|state| {
            let count = self.standbys_in(*state).count();
            (count > 0).then(|| format!("{count} {}", state.as_str()))
        });
        if self.standbys.is_empty() { "none".into() } else { Vec::from_iter(counts).join(", ") }
    }
}

/// A standby and its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyStatus {
    /// The node that has it.
    pub node: String,
    /// Its container ID, in the short form of 12 digits.
    pub container: String,
    /// Whether it runs or can start.
    pub state: StandbyState,
}

/// Whether a standby runs or can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StandbyState {
    /// It is stopped, and can start.
    Idle,
    /// It runs in place of a replica.
    Running,
    /// Its agent has not reported on it yet.
    Pending,
    /// Its host owns no free address on one of its networks, so a start depends on another host.
    NoAddress,
    /// Its container was removed.
    Missing,
    /// Its last start failed, it exited, or it is unhealthy.
    Failed,
    /// Its host is unreachable or drained, that host's Docker daemon is down, or it has completed.
    Unavailable,
}

impl StandbyState {
    /// Every state.
    pub const ALL: &[Self] = &[
        Self::Idle,
        Self::Running,
        Self::Pending,
        Self::NoAddress,
        Self::Missing,
        Self::Failed,
        Self::Unavailable,
    ];

    /// The state's name, as in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Running => "running",
            Self::Pending => "pending",
            Self::NoAddress => "no_address",
            Self::Missing => "missing",
            Self::Failed => "failed",
            Self::Unavailable => "unavailable",
        }
    }
}

/// The current definitions and deployments of a project's services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectState {
    /// The services, sorted by name. Applying them changes nothing.
    #[serde(default)]
    pub services: Vec<ServiceRequest>,
    /// The deployments, sorted by service. Only `lost_data` names removed nodes.
    #[serde(default)]
    pub deployments: Vec<Deployment>,
    /// The rules by which the project's files are read.
    #[serde(default)]
    pub dialect: Dialect,
    /// The saved releases, oldest first.
    #[serde(default)]
    pub releases: Vec<ReleaseId>,
    /// The recent runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<RunHistory>,
    /// The last crash of each listed container, by short ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub crashes: BTreeMap<String, Crash>,
    /// What moves of its data have left.
    #[serde(default)]
    pub moves: DataMoves,
}

/// An exit of a container with another code than 0, which no command asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crash {
    /// The exit code.
    pub exit_code: i32,
    /// Whether the kernel killed the container for lack of memory.
    pub oom_killed: bool,
}

impl std::fmt::Display for Crash {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cause = if self.oom_killed { " (out of memory)" } else { "" };
        write!(formatter, "exit {}{cause}", self.exit_code)
    }
}

/// How a project was deployed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    /// The project's name.
    pub name: String,
    /// The rules by which its files are read.
    #[serde(default)]
    pub dialect: Dialect,
    /// The saved releases, oldest first. There are at most 3, and the last one is current.
    #[serde(default)]
    pub releases: Vec<ReleaseId>,
}

impl Project {
    /// The most releases that a project keeps.
    pub const MAX_RELEASES: usize = 3;
    /// The name of the unlisted project whose release has the secrets and configs.
    pub const STORE: &str = ".store";
}

/// The rules by which a project's files are read and deployed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Dialect {
    /// Those of Docker Compose, which `overlayd up` follows.
    #[default]
    Compose,
    /// Those of Docker Swarm, which `overlayd stack deploy` follows.
    Swarm,
}

/// Identifies a saved release. The release itself is a private file on the managers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseId {
    /// Its number. A later release has a higher one.
    pub number: u32,
    /// The salted SHA-256 digest of its content, in hexadecimal.
    pub digest: String,
}

/// A request to change a node's labels. A node has at most 64, each of at most 255 bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLabelsRequest {
    /// The labels to add or replace.
    #[serde(default)]
    pub add: BTreeMap<String, String>,
    /// The keys to remove first. Keys that the node does not have are ignored.
    #[serde(default)]
    pub remove: BTreeSet<String>,
}
