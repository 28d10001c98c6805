//! The part of a deployment record that says which containers have completed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::NodeId;

/// One version of a service whose containers may complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobVersion {
    /// A keyed digest of the version, which covers secrets. The key is a file on the managers.
    pub id: String,
    /// How far its deployment has come.
    pub stage: JobStage,
    /// Whether the deployment's replicas and standbys have this version.
    pub is_current: bool,
    /// Whether its containers use the namespaces or volumes of other containers.
    pub is_sidecar: bool,
    /// The service's `deploy.mode`.
    pub mode: String,
    /// Its containers, by short ID.
    pub tasks: BTreeMap<String, JobTask>,
}

/// How far the deployment of a [`JobVersion`] has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Its node, unless that was removed before the record was written.
    pub node: Option<NodeId>,
    /// Its replica slot, in the Swarm dialect.
    pub slot: Option<u32>,
    /// Its state when the record was written. Its node reports later changes.
    pub state: TaskState,
    /// Whether it replaces a working server in a run that has not finished.
    pub is_on_probation: bool,
}

/// Whether a [`JobTask`] has completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskState {
    /// It has not started, it runs, or the cause of its exit is unknown.
    #[default]
    Pending,
    /// It has exited with 0 by itself.
    Completed,
    /// It has failed, or was stopped by a command or a shutdown.
    Stopped,
}
