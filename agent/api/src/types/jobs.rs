//! Which containers of a deployment have completed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One version of a service whose containers may complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobVersion {
    /// A keyed digest of the version, of at most 64 bytes. The key is a file on the managers.
    pub id: String,
    /// How far its deployment has come.
    #[serde(default)]
    pub stage: JobStage,
    /// Whether the deployment's replicas and standbys have this version.
    #[serde(default)]
    pub current: bool,
    /// Whether its containers use the namespaces or volumes of other containers.
    #[serde(default)]
    pub sidecar: bool,
    /// The service's `deploy.mode`.
    #[serde(default)]
    pub mode: String,
    /// Its containers, by short ID.
    #[serde(default)]
    pub tasks: BTreeMap<String, JobTask>,
}

impl JobVersion {
    /// The most versions in one deployment.
    pub const MAX_VERSIONS: usize = 12;
    /// The most tasks that are stored for one deployment. Later versions take precedence.
    pub const MAX_TASKS: usize = 500;

    /// The tasks that have completed, with their short container IDs.
    pub fn completed(&self) -> impl Iterator<Item = (&String, &JobTask)> {
        self.tasks.iter().filter(|(_, task)| task.state == TaskState::Completed)
    }
}

/// How far the deployment of a job's version has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobStage {
    /// No run has finished with it.
    #[default]
    Attempted,
    /// The last run that finished has deployed it.
    Deployed,
    /// A later run has replaced or removed it.
    Superseded,
}

/// A container that may complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobTask {
    /// Its node; absent if that was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Its replica slot, in the Swarm dialect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u32>,
    /// Whether it has completed. A response includes what its agent has reported.
    #[serde(default)]
    pub state: TaskState,
    /// Whether it replaces a working server in a run that has not finished. An early exit with 0 is
    /// then a failure to start.
    #[serde(default)]
    pub on_probation: bool,
}

/// Whether a container has completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    /// It has not started, it runs, or the cause of its exit is unknown.
    #[default]
    Pending,
    /// It has exited with 0 by itself.
    Completed,
    /// It has failed, or was stopped by a command or a shutdown.
    Stopped,
}
