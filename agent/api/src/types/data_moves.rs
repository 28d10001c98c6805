//! What `overlayd volume move` records about a project's data.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The state that moves of a project's data have left. It outlives the project, as its volumes do.
/// The copies on removed nodes are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataMoves {
    /// The volumes and host paths whose data has moved away, by node. No deployment mounts them.
    #[serde(default)]
    pub old: BTreeMap<String, BTreeSet<String>>,
    /// The volumes that a move has begun to fill, by node. No deployment mounts them.
    #[serde(default)]
    pub incomplete: BTreeMap<String, BTreeSet<String>>,
    /// The move whose copy is verified, while the deployments may still name its source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<PendingMove>,
    /// The anonymous volumes that no replica mounts, after a move or the removal of their replicas.
    /// They include the old copies.
    #[serde(default)]
    pub unclaimed: Vec<UnclaimedVolume>,
    /// The ID of the image whose container last mounted an unclaimed volume, by the volume's name.
    /// It is stored from protocol level 7, if the record has room.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, String>,
    /// In a request, the deleted volumes and host paths that the project creates again, by node.
    /// From protocol level 7, other projects' marks on them are lifted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub recreated: BTreeMap<String, BTreeSet<String>>,
}

/// A move of services together with their data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMove {
    /// The node that they leave. It may have been removed.
    pub from: String,
    /// The node that has their data now.
    pub to: String,
    /// The services' names within the project, in lower case.
    pub services: BTreeSet<String>,
    /// The slot that moves, if the others stay. It needs protocol level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u32>,
}

/// An anonymous volume that the next replica of a service on its node mounts, unless it is old.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnclaimedVolume {
    /// The node that has the volume.
    pub node: String,
    /// The service's name within the project, in lower case.
    pub service: String,
    /// The path in the container.
    pub target: String,
    /// Docker's name of the volume.
    pub name: String,
}

impl DataMoves {
    /// Whether the data of a volume or host path has moved away from `node`.
    pub fn is_old(&self, node: &str, name: &str) -> bool {
        self.old.get(node).is_some_and(|names| names.contains(name))
    }

    /// Whether a volume or host path on `node` is old or incomplete.
    pub fn is_stale(&self, node: &str, name: &str) -> bool {
        self.is_old(node, name)
            || self.incomplete.get(node).is_some_and(|names| names.contains(name))
    }

    /// Records that a copy is neither old nor incomplete.
    pub fn unmark(&mut self, node: &str, name: &str) {
        for marks in [&mut self.old, &mut self.incomplete] {
            if let Some(names) = marks.get_mut(node) {
                names.remove(name);
            }
            marks.retain(|_, names| !names.is_empty());
        }
    }
}
