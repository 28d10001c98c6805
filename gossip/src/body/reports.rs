//! The records in which a node reports what only its host can observe: lost uplinks, failed probes,
//! floating addresses, standbys and completed jobs.
//!
//! A node writes none of them until it has something to report. None restricts anything, so older
//! builds may ignore them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::{EndpointId, NetworkId, NodeId};

use super::codec::body;
use super::{Body, Family, Kind, TaskState};
use crate::extension::extension;

/// A node's current reports. A missing record is an empty report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reports {
    /// The outbound traffic that the node cannot forward.
    pub lost_uplinks: Arc<LostUplinks>,
    /// The external backends that do not respond to the node's probes.
    pub failed_probes: Arc<FailedProbes>,
    /// The reserved addresses that its endpoints have added.
    pub floating: Arc<FloatingClaims>,
    /// The state of its standbys and of its Docker daemon.
    pub failover: Arc<FailoverReport>,
}

impl Reports {
    /// The most entries that a node writes into one report. That many always fit into a record.
    pub const MAX_ENTRIES: usize = 1_000;
    /// The most recreated containers, and the most crashed ones, in a [`FailoverReport`].
    pub const MAX_CONTAINERS: usize = 500;
}

/// The networks and address families for which this egress host has no usable route to the outside.
/// Key: empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostUplinks(pub BTreeSet<(NetworkId, Family)>);

/// The external backends that do not respond through this node, by the network whose traffic it
/// forwards. Key: empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedProbes(pub BTreeMap<(NetworkId, SocketAddr), ProbeFailure>);

/// Why a TCP probe failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeFailure {
    /// The connection was refused.
    Refused,
    /// There was no response.
    TimedOut,
    /// There is no route, or a router rejected the connection.
    Unreachable,
}

/// The reserved addresses that this node's endpoints have added to their interfaces. Key: empty.
///
/// Each claim has a serial number, one higher than that of any claim to the address that the node
/// knew. No clock is involved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingClaims(pub BTreeMap<(EndpointId, IpAddr), u64>);

/// What this node contributes to the services that fail over or complete. Key: empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverReport {
    /// Whether the Docker daemon does not respond. The node's replicas then count as missing.
    pub is_docker_down: bool,
    /// The standbys that deployments list on this node, by short container ID.
    pub standbys: BTreeMap<String, StandbyState>,
    /// This node's tasks whose state differs from their deployment's record, by short container ID.
    #[serde(skip)]
    pub tasks: BTreeMap<String, TaskState>,
    /// A manager's copy of the other nodes' `tasks`, which outlasts their removal.
    #[serde(skip)]
    pub peer_tasks: BTreeMap<(NodeId, String), TaskState>,
    /// The short IDs of the containers that this node has recreated, by their recorded IDs.
    #[serde(skip)]
    pub recreated: BTreeMap<String, String>,
    /// The last crash of each deployed container, by short ID. It has no time or count, so a crash
    /// loop causes no writes.
    #[serde(skip)]
    pub crashes: BTreeMap<String, Crash>,
}

/// An exit of a container with another code than 0, which no command asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crash {
    /// The exit code.
    pub exit_code: i32,
    /// Whether the kernel killed the container for lack of memory.
    pub is_out_of_memory: bool,
}

/// The state of a standby, as its own agent sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyState {
    /// It is stopped, and can start.
    Idle,
    /// Its agent has started it.
    Running,
    /// It is stopped, and its host owns no free address on one of its networks.
    NoAddress,
    /// Docker has no such container with a standby's labels.
    Missing,
    /// Its last start failed, or it exited.
    Failed,
    /// It is on a network that its service has left, where the service's restrictions do not apply.
    OtherNetworks,
}

body!(LostUplinks, LostUplinks, |_this| Vec::new());
body!(FailedProbes, FailedProbes, |_this| Vec::new());
body!(FloatingClaims, FloatingClaims, |_this| Vec::new());

extension!(FailoverReport, tagged: [
    2 => tasks,
    4 => peer_tasks,
    6 => recreated,
    8 => crashes
]);

impl Body for FailoverReport {
    const KIND: Kind = Kind::FailoverReport;

    fn key(&self) -> Vec<u8> {
        Vec::new()
    }
}
