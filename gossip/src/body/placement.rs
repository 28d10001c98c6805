//! The records for `overlayd up`: node labels, projects, and the placement of each service.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::NodeId;

use super::codec::{body, revision};
use super::{Body, JobVersion, Kind};
use crate::extension::extension;
use crate::level::Level;

/// The labels that managers gave a node. Key: the node's id. The highest (revision, HLC, NodeId)
/// wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLabels {
    /// The node.
    pub node: NodeId,
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// All its labels.
    pub labels: BTreeMap<String, String>,
}

/// How a project was deployed. Key: its name. The highest (revision, HLC, NodeId) wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    /// The project's name.
    pub name: String,
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// Whether its files follow the rules of Swarm instead of Compose.
    pub is_swarm: bool,
    /// The salted digest of each saved release, by number. The releases are files on the managers.
    pub releases: BTreeMap<u32, String>,
    /// The volumes and host paths whose data has moved away.
    #[serde(skip)]
    pub old_data: BTreeMap<NodeId, BTreeSet<String>>,
    /// The volumes that a move has begun to fill.
    #[serde(skip)]
    pub incomplete_data: BTreeMap<NodeId, BTreeSet<String>>,
    /// The move whose copy is verified, while the deployments may still name its source.
    #[serde(skip)]
    pub pending_move: Option<PendingMove>,
    /// The anonymous volumes that have moved or lost their replicas, and that none mounts yet.
    #[serde(skip)]
    pub unclaimed_volumes: Vec<UnclaimedVolume>,
    /// The marks of other projects that no longer apply, because this one has created the deleted
    /// volume or path again.
    #[serde(skip)]
    pub lifted_marks: BTreeSet<LiftedMark>,
    /// The ID of the image whose container last mounted an unclaimed volume, by the volume's name.
    #[serde(skip)]
    pub unclaimed_images: BTreeMap<String, String>,
    /// The slot of [`pending_move`](Self::pending_move), if the others stay on its node.
    #[serde(skip)]
    pub pending_slot: Option<u32>,
}

/// An entry of another project's [`Project::old_data`] or [`Project::incomplete_data`]. Only the
/// holder of a project's lock may write its record, so the next revision drops the entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LiftedMark {
    /// The project that has the mark.
    pub project: String,
    /// The revision of its record. A mark in a later revision is valid.
    pub revision: u64,
    /// The node that had the copy.
    pub node: NodeId,
    /// The volume's name or the host path.
    pub name: String,
}

/// A move of services together with their data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMove {
    /// The node that they leave.
    pub from: NodeId,
    /// The node that has their data now.
    pub to: NodeId,
    /// The services' keys, in lower case.
    pub services: BTreeSet<String>,
}

/// An anonymous volume that the next replica of a service on its node mounts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnclaimedVolume {
    /// The node that has the volume.
    pub node: NodeId,
    /// The service's key, in lower case.
    pub service: String,
    /// The path in the container.
    pub target: String,
    /// Docker's name of the volume.
    pub name: String,
}

/// Where `overlayd up` placed the containers of a Compose service. Key: `PROJECT/SERVICE`. The
/// highest (revision, HLC, NodeId) wins. The record outlives the service, as its volumes do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    /// The project.
    pub project: String,
    /// The service's key in its Compose file, in lower case.
    pub service: String,
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// The number of containers that should be running.
    pub replicas: u32,
    /// The number of containers on each node.
    pub nodes: BTreeMap<NodeId, u32>,
    /// The nodes that hold its data, each with its base directory for relative mounts.
    pub data: BTreeMap<NodeId, String>,
    /// The nodes whose containers were replaced while the node was down.
    pub replaced: BTreeSet<NodeId>,
    /// Its standbys, if it fails over.
    #[serde(skip)]
    pub failover: Option<Failover>,
    /// The short IDs of the replicas on each node. A host that has shut down has no endpoints, so a
    /// later run learns from this field which containers it replaces.
    #[serde(skip)]
    pub containers: BTreeMap<NodeId, BTreeSet<String>>,
    /// The short IDs of the containers that were replaced while their node was down. Their agents
    /// stop them.
    #[serde(skip)]
    pub replaced_containers: BTreeMap<NodeId, BTreeSet<String>>,
    /// The node of each replica slot, so that a volume that is named by its slot keeps its host.
    #[serde(skip)]
    pub slots: BTreeMap<u32, NodeId>,
    /// The versions whose containers may complete, oldest first.
    #[serde(skip)]
    pub job_versions: Vec<JobVersion>,
    /// The rank of each copy of its data; the lowest has been in use the longest. A key is the
    /// start of a node's ID or of an anonymous volume's name, or `#` and a slot.
    #[serde(skip)]
    pub data_ranks: BTreeMap<String, u32>,
    /// The container paths whose anonymous volumes are deleted with their containers.
    #[serde(skip)]
    pub disposable: BTreeSet<String>,
    /// Whether a run has begun to change its containers, and has neither finished nor undone that.
    #[serde(skip)]
    pub is_unfinished: bool,
    /// The size of the cluster at which standbys may fit, if it lacks its default failover.
    #[serde(skip)]
    pub hosts_for_failover: Option<u32>,
    /// Whether its containers mount the Swarm socket, which their nodes must then serve.
    #[serde(skip)]
    pub mounts_swarm_socket: bool,
    /// What to restore if its removed service is applied again.
    #[serde(skip)]
    pub before_removal: Option<ClearedFields>,
    /// The stored secrets and configs that its containers mount, as `secret/NAME` or `config/NAME`.
    #[serde(skip)]
    pub stored_values: BTreeSet<String>,
    /// Whether its files state `failover`, and so accept extra copies.
    #[serde(skip)]
    pub is_failover_stated: bool,
    /// The container paths whose mounts may hold data, with their sources, if they are known.
    #[serde(skip)]
    pub data_paths: Option<BTreeMap<String, String>>,
    /// The nodes that were down during an update, and whose replicas may have an earlier version.
    #[serde(skip)]
    pub outdated: BTreeSet<NodeId>,
}

/// The values that the removal of a service has cleared in its [`Deployment`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClearedFields {
    /// See [`Deployment::replicas`].
    pub replicas: u32,
    /// See [`Deployment::hosts_for_failover`].
    pub hosts_for_failover: Option<u32>,
    /// See [`Deployment::mounts_swarm_socket`].
    pub mounts_swarm_socket: bool,
}

/// The stopped containers that agents start in place of a service's missing replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// The standbys, in the order in which they start.
    pub standbys: Vec<Standby>,
    /// How long a replica must be missing.
    pub delay_ms: u64,
    /// Whether the service receives connections, so that a drained node's replicas are missing.
    pub receives_connections: bool,
    /// The TCP ports on which a standby without a health check must listen to be ready.
    pub ports: BTreeSet<u16>,
    /// Whether `overlayd up` is replacing the service's containers.
    pub updating: bool,
}

/// A stopped copy of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// The node that has it.
    pub node: NodeId,
    /// Its short container ID.
    pub container: String,
}

impl Project {
    /// Whether the record says no more than its absence.
    pub fn is_empty(&self) -> bool {
        Self { name: String::new(), revision: 0, ..self.clone() } == Self::default()
    }
}

impl Deployment {
    /// Whether the record expects no replica, and names no container and no data.
    pub fn is_empty(&self) -> bool {
        let unnamed =
            Self { project: String::new(), service: String::new(), revision: 0, ..self.clone() };
        unnamed == Self::default()
    }

    /// The key of a service's record. Project names have no slash, so keys are unambiguous.
    pub fn key_of(project: &str, service: &str) -> Vec<u8> {
        format!("{project}/{service}").to_lowercase().into_bytes()
    }

    /// The standbys, in the order in which they start.
    pub fn standbys(&self) -> &[Standby] {
        self.failover.as_ref().map_or(&[], |failover| &failover.standbys)
    }

    /// Whether the container with this short ID is a standby on `node`.
    pub fn lists_standby(&self, node: NodeId, id: &str) -> bool {
        self.standbys().iter().any(|standby| standby.node == node && standby.container == id)
    }

    /// Whether the container with this short ID is a replica that belongs on `node`.
    pub fn lists_replica(&self, node: NodeId, id: &str) -> bool {
        self.containers.get(&node).is_some_and(|ids| ids.contains(id))
            && self.nodes.get(&node).is_some_and(|count| *count > 0)
            && !self.replaced.contains(&node)
    }

    /// The node and the short ID of each container that the record names. One may repeat.
    pub fn container_ids(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let lists = self.containers.iter().chain(&self.replaced_containers);
        let replicas = lists.flat_map(|(node, ids)| ids.iter().map(|id| (*node, id.as_str())));
        let standbys = self.standbys().iter().map(|standby| (standby.node, &*standby.container));
        let tasks = self.job_versions.iter().flat_map(|version| &version.tasks);
        replicas.chain(standbys).chain(tasks.filter_map(|(id, task)| Some((task.node?, &**id))))
    }
}

body!(NodeLabels, NodeLabels, |this| this.node.as_bytes().to_vec(), revision!(););

extension!(Project, tagged: [
    2 => old_data,
    4 => incomplete_data,
    6 => pending_move,
    8 => unclaimed_volumes,
    30 => lifted_marks since Level::PATHS,
    32 => unclaimed_images since Level::PATHS,
    34 => pending_slot since Level::PATHS
]);

impl Body for Project {
    const KIND: Kind = Kind::Project;

    fn key(&self) -> Vec<u8> {
        self.name.as_bytes().to_vec()
    }

    revision!();
}

extension!(Deployment, tagged: [
    2 => failover,
    4 => containers,
    6 => replaced_containers,
    8 => slots,
    10 => job_versions,
    14 => data_ranks,
    16 => disposable,
    18 => is_unfinished,
    20 => hosts_for_failover,
    22 => mounts_swarm_socket,
    24 => before_removal,
    26 => stored_values since Level::PATHS,
    28 => is_failover_stated since Level::PATHS,
    30 => data_paths since Level::PATHS,
    32 => outdated since Level::PATHS
]);

impl Body for Deployment {
    const KIND: Kind = Kind::Deployment;

    fn key(&self) -> Vec<u8> {
        Self::key_of(&self.project, &self.service)
    }

    revision!();
}
