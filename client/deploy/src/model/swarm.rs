//! The tasks that Docker Swarm ran for a stack that moves to overlayd.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The driver of Swarm's networks.
pub(crate) const SWARM_DRIVER: &str = "overlay";

/// The container of one of Swarm's tasks. `stack deploy --prepare` stores it on the managers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SwarmTask {
    /// Swarm's name of the service, `STACK_KEY`.
    pub(crate) service: String,
    pub(crate) node: String,
    /// `None` for a global service.
    pub(crate) slot: Option<u32>,
    pub(crate) container: String,
    pub(crate) image_id: String,
    /// Volume names by target.
    pub(crate) volumes: BTreeMap<String, String>,
    pub(crate) is_running: bool,
    /// The last known start or exit, by the clock of its host.
    pub(crate) unix_seconds: u64,
}

impl SwarmTask {
    /// The volumes that Docker has named, by target. Swarm deletes them with the task.
    pub(crate) fn anonymous_volumes(&self) -> impl Iterator<Item = (&String, &String)> {
        let is_random =
            |name: &str| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        self.volumes.iter().filter(move |(_, name)| is_random(name))
    }

    /// Whether one of the tasks replaces the other.
    pub(crate) fn is_same_replica(&self, other: &Self) -> bool {
        self.service == other.service
            && self.slot == other.slot
            && (self.slot.is_some() || self.node == other.node)
    }
}
