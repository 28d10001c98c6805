//! The status of services and containers. `--json` prints these types, so fields are only added.

use std::collections::{BTreeMap, BTreeSet};

use api::types::{Crash, FailoverStatus, Port};
use serde::Serialize;

/// A service of a project.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ServiceStatus {
    /// The service's ID, if it is on an overlayd network.
    pub id: Option<String>,
    /// The full name, `PROJECT_NAME`.
    pub name: String,
    /// The value of `deploy.mode`.
    pub mode: String,
    /// The number of containers that should run or, for a job, complete.
    pub desired: usize,
    /// The number of replicas and standbys that run and pass their health check.
    pub running: usize,
    /// The number of replicas that exited with 0.
    pub completed: usize,
    /// The images of the replicas and running standbys, that of the newest container first.
    pub images: Vec<String>,
    /// Their versions, in the same order. There are several until an update is finished.
    pub versions: Vec<String>,
    /// Their nodes.
    pub nodes: BTreeSet<String>,
    /// When the newest of them was created, in RFC 3339 format.
    pub updated: Option<String>,
    /// The published ports.
    pub ports: Vec<Port>,
    /// The service's labels.
    pub labels: BTreeMap<String, String>,
    /// The standbys, if the service fails over.
    pub failover: Option<FailoverStatus>,
    /// All of its containers.
    pub containers: Vec<ContainerStatus>,
}

impl ServiceStatus {
    /// Whether the service's containers run to completion.
    pub fn is_job(&self) -> bool {
        self.mode.ends_with("-job")
    }
}

/// A container of a service.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ContainerStatus {
    /// The ID. Records have only its short form, or none if they list no containers.
    pub id: String,
    /// The container's name in Docker.
    pub name: Option<String>,
    /// The full name of its service.
    pub service: String,
    /// The name of its node.
    pub node: String,
    /// The ID of its node.
    pub node_id: String,
    /// Whether its host was read. Otherwise, only the records describe it.
    pub observed: bool,
    /// Whether its node is down or skipped. A host that is up can still refuse the SSH login.
    pub node_down: bool,
    /// Its slot, for a replicated service of `stack deploy`.
    pub slot: Option<u32>,
    /// What it is for.
    pub role: ContainerRole,
    /// What it does.
    pub state: ContainerState,
    /// Its exit code, if it has exited.
    pub exit_code: Option<i32>,
    /// How often Docker has restarted it since a command last started it.
    pub restarts: Option<u32>,
    /// Its last crash, also if it runs again.
    pub last_crash: Option<Crash>,
    /// Why Docker could not start it.
    pub error: Option<String>,
    /// The name of its image.
    pub image: Option<String>,
    /// The digest of its settings, image and files.
    pub version: Option<String>,
    /// When it was created, in RFC 3339 format.
    pub created: Option<String>,
    /// When it last started or exited, or else was created.
    pub since: Option<String>,
}

impl ContainerStatus {
    /// Whether it is a replica, or a standby that has started in place of one.
    pub fn is_active(&self) -> bool {
        use ContainerState::{Paused, Running, Starting, Unhealthy};
        match self.role {
            ContainerRole::Replica => true,
            ContainerRole::Standby => matches!(self.state, Starting | Running | Unhealthy | Paused),
            ContainerRole::Replaced => false,
        }
    }
}

/// What a container is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerRole {
    /// It should run.
    #[default]
    Replica,
    /// It is kept for a rollback, or was replaced while its node was down.
    Replaced,
    /// Its agent starts it when a replica is missing.
    Standby,
}

/// What a container does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerState {
    /// It has not started.
    Created,
    /// It runs, and its health check has no verdict yet.
    Starting,
    /// It runs, and passes its health check if it has one.
    Running,
    /// It runs, and fails its health check.
    Unhealthy,
    /// It is paused.
    Paused,
    /// It has exited, and Docker will start it again.
    Restarting,
    /// It has exited.
    Exited,
    /// The records list it, but its host does not have it.
    Missing,
    /// Its host was not read, and the records do not say.
    #[default]
    Unknown,
}
