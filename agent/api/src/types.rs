//! The JSON request and response types. `--json` prints them unchanged, so their field names are a
//! public interface. Their doc comments become the descriptions in `docs/openapi.json`.

mod data_moves;
mod deployments;
mod encryption;
mod events;
mod fast_path;
mod flows;
mod jobs;
mod link_quality;
mod mtu;
mod networks;
mod pairs;
mod paths;
mod policies;
mod ports;
mod problems;
mod reachability;
mod replica_addresses;
mod runs;
mod services;
mod states;
mod traffic;
mod why;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use types::Size;

use crate::failure::Failure;

pub use data_moves::{DataMoves, PendingMove, UnclaimedVolume};
pub use deployments::{
    Crash, Deployment, Dialect, Failover, FailoverStatus, NodeLabelsRequest, Project, ProjectState,
    ReleaseId, Standby, StandbyState, StandbyStatus,
};
pub use encryption::{Encryption, Tunnel};
pub use events::{Event, EventHistory, EventQuery};
pub use fast_path::FastPathStatus;
pub use flows::{FlowEdge, FlowHistory, FlowPeer, FlowPeerKind, FlowQuery};
pub use jobs::{JobStage, JobTask, JobVersion, TaskState};
pub use link_quality::{LinkQuality, PeerQuality};
pub use mtu::{MtuStatus, NarrowPath};
pub use networks::{Network, NetworkDetail, NetworkRequest, NetworkUpdate};
pub use pairs::{Pair, TestRequest, Through, TransportResult};
pub use paths::{PathKind, PathStatus};
pub use policies::{
    AllowToRequest, Flow, Flows, Policy, PolicyRequest, PolicyTest, PolicyVerdict, SettingRequest,
    SourcesRequest,
};
pub use ports::run;
pub use ports::{Port, PortConflict, PortNotHeld, PortRequest, Published};
pub use problems::{ClusterProblems, Problem, SharedProblem};
pub use reachability::{PeerReachability, ProbeState, Reachability, ReachabilityReport};
pub use replica_addresses::{ReplicaAddressRequest, ReplicaAddresses};
pub use runs::RunHistory;
pub use services::{
    Affinity, ApplyAnswer, ApplyRequest, Backend, Change, DrainEndpointRequest, DrainRequest,
    Drained, EndpointMode, Exposed, FieldChange, HealthCheck, HealthGate, MAX_REQUEST_BYTES,
    MoveRequest, Probe, Protocol, PublishMode, RemoveRequest, Selector, Service, ServiceDetail,
    ServiceNetwork, ServiceOnNetwork, ServiceRequest, SourceIp, SwarmService, Weight,
};
pub use states::{BackendHealth, EndpointState, NetworkState, NodeRole, NodeState, ServiceState};
pub use traffic::{Traffic, TrafficOfBackend};
pub use types::runs::{Run, RunOperation, RunOutcome};
pub use why::{StageResult, WhyAnswer, WhyRequest, WhyStage};

/// An empty object, returned by operations that have no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {}

/// A backup of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupAnswer {
    /// The contents of the backup file, in base64 (RFC 4648, section 4).
    pub base64: String,
}

impl From<()> for Done {
    fn from((): ()) -> Self {
        Self {}
    }
}

/// The state of this node, its cluster and its data plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The agent's version.
    pub version: String,
    /// The membership phase: `starting`, `unjoined`, `joining`, `joined` or `removed`.
    pub phase: String,
    /// This node; `null` unless it has joined a cluster.
    pub node: Option<Node>,
    /// The cluster; `null` unless this node has joined one.
    pub cluster: Option<Cluster>,
    /// The permissions of workers, such as `networks=32,serve`; `null` unless this node has joined
    /// a cluster.
    pub workers_may: Option<String>,
    /// The number of members in each state, as this node sees them.
    pub members: MemberCounts,
    /// Whether this node's replicated records match those of its peers.
    pub converged: Convergence,
    /// The state of this host's data plane.
    pub data_plane: DataPlane,
    /// Which members get plain VXLAN and which WireGuard; absent unless this node has joined a
    /// cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paths: Option<PathStatus>,
    /// The WireGuard tunnels; absent if no network of this node can use them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// The hub; absent if the cluster has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hub: Option<HubStatus>,
    /// The DNS server for programs on the host; absent if it is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names: Option<HostNames>,
    /// The working packet sizes; absent unless this node has joined a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<MtuStatus>,
    /// The eBPF fast path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_path: Option<FastPathStatus>,
    /// The loss and latency of each working tunnel. A host with more than 16 peers omits idle ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PeerQuality>,
    /// The problems that this host sees, with root causes first.
    pub problems: Vec<Problem>,
    /// The problems that the other members see; present only in a manager's response to
    /// `GET /v1/status/cluster`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_problems: Option<ClusterProblems>,
    /// Informational messages, such as settings that are worth knowing about.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
}

/// The managers that relay between hosts without a direct path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubStatus {
    /// The name of the hub that this node uses.
    pub node: String,
    /// The names of all hubs, in order of preference; absent from an agent of 0.5.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The UDP port of the link to them.
    pub port: u16,
    /// The members that this node reaches through that link.
    pub relayed: Vec<String>,
}

/// The DNS server that resolves cluster names for programs on the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostNames {
    /// The DNS domain that it serves.
    pub domain: String,
    /// The address and port that it listens on.
    pub listen: SocketAddr,
    /// Why it is not listening; absent if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The cluster's ID.
    pub id: String,
    /// The cluster's name.
    pub name: String,
    /// The cluster's protocol level.
    #[serde(default)]
    pub level: Option<u16>,
    /// The pool for the IPv4 subnets of new networks, with their prefix length, such as
    /// `10.128.0.0/9,20`; absent from an agent of 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
}

/// A request to raise the cluster's protocol level.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaiseLevelRequest {
    /// The trusted ranges that apply from level 7, in the syntax of `SettingsRequest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted: Option<String>,
}

/// The result of raising the cluster's protocol level.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaisedLevel {
    /// The current level.
    pub level: u16,
    /// The level before the request. It equals `level` if the level could not be raised further.
    pub previous: u16,
    /// The members with an untrusted address, whose paths the new level has encrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub encrypted: Vec<String>,
}

/// The number of members in each state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCounts {
    /// Members that respond, including this node.
    pub alive: usize,
    /// Members that missed a probe and may be down.
    pub suspect: usize,
    /// Members that do not respond.
    pub down: usize,
}

/// The result of comparing this node's replicated records with those of its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Convergence {
    /// The number of members whose records matched at the last comparison.
    pub equal: usize,
    /// The names of members whose records differ.
    pub differing: Vec<String>,
    /// The names of members whose records could not be compared.
    pub unreachable: Vec<String>,
}

/// How this host's kernel state compares with the desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPlane {
    /// Whether the last reconciliation pass reached the desired state, and no pass is stuck.
    pub in_sync: bool,
    /// Seconds since `in_sync` last changed.
    pub since_seconds: u64,
    /// The number of networks on this node.
    pub networks: usize,
    /// The number of endpoints on this node.
    pub endpoints: usize,
    /// The steps that failed in the last reconciliation pass.
    pub failed: Vec<String>,
    /// The number of dropped frames by reason, such as an anti-spoofing rule.
    pub dropped: BTreeMap<String, u64>,
}

/// A request to create a cluster with this node as its first manager.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitRequest {
    /// The cluster's name.
    #[serde(default)]
    pub name: Option<String>,
    /// The public half of the recovery key: 32 bytes in base32.
    pub recovery: String,
    /// Addresses or interfaces to advertise to peers, in order of preference: a comma-separated
    /// list of `IP[:PORT]` or `INTERFACE[:PORT]`. It overrides the agent's configuration.
    #[serde(default)]
    pub advertise: Option<String>,
    /// The IPv4 range that subnets are allocated from, and optionally their prefix length:
    /// `CIDR[,PREFIX]`.
    #[serde(default)]
    pub pool: Option<String>,
    /// The permissions of workers, in the syntax of `SettingsRequest`. Omit it for the default.
    #[serde(default)]
    pub workers_may: Option<String>,
    /// Whether networks are encrypted by default.
    #[serde(default)]
    pub encrypted: bool,
    /// The trusted ranges, in the syntax of `SettingsRequest`. The default is `private`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted: Option<String>,
}

/// A request to change cluster settings. An omitted setting keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsRequest {
    /// The permissions of workers: a list such as `networks=32,serve,services,ports,names`, or
    /// `nothing`.
    #[serde(default)]
    pub workers_may: Option<String>,
    /// Whether new networks are encrypted by default.
    #[serde(default)]
    pub encrypted: Option<bool>,
    /// The managers that relay between hosts without a direct path: `NODE[,NODE][:PORT]` or `none`.
    /// Two need protocol level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hub: Option<String>,
    /// The underlay ranges within which traffic needs no encryption: a list such as
    /// `private,203.0.113.0/27`, or `none`. It needs protocol level 7; an older agent ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted: Option<String>,
    /// The pool for the IPv4 subnets of new networks, as `CIDR[,PREFIX]`. It needs protocol level 7;
    /// an older agent ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
}

/// The result of creating a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitAnswer {
    /// The new cluster.
    pub cluster: Cluster,
    /// This node.
    pub node: Node,
    /// The underlay address and port that other hosts use to join.
    pub advertise: String,
    /// A join token for managers, valid for 2 uses and 24 hours.
    pub manager_token: String,
    /// A join token for workers, valid for 24 hours.
    pub worker_token: String,
}

/// A request to join a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// Members to contact, in order: `IP[:PORT]` or `NAME[:PORT]`.
    pub peers: Vec<String>,
    /// The join token. Without one, an operator must approve the join on a manager.
    #[serde(default)]
    pub token: Option<String>,
    /// Addresses or interfaces to advertise to peers, in order of preference: a comma-separated
    /// list of `IP[:PORT]` or `INTERFACE[:PORT]`. It overrides the agent's configuration.
    #[serde(default)]
    pub advertise: Option<String>,
    /// Seconds to keep trying. The default is 30 with a token, and 600 without one.
    #[serde(default)]
    pub timeout_seconds: Option<u64>,
    /// Makes a worker ephemeral: it leaves the cluster after this many seconds without contact with
    /// a manager.
    #[serde(default)]
    pub ephemeral_seconds: Option<u64>,
}

/// One line of the progress of a join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "step")]
#[allow(clippy::large_enum_variant, reason = "boxing a field would break users of this crate")]
pub enum JoinProgress {
    /// The agent is contacting a peer.
    Contacting {
        /// The peer, as given in the request.
        peer: String,
    },
    /// An attempt failed. The agent tries the next peer, or the same one again.
    PeerFailed {
        /// The peer, as given in the request.
        peer: String,
        /// Why the attempt failed.
        error: String,
    },
    /// The join is waiting for `overlayd node approve CODE` on a manager.
    Waiting {
        /// The six-character join code.
        code: String,
        /// The name of the manager on which to approve the code.
        manager: String,
    },
    /// The node was admitted and is fetching the cluster's records.
    Syncing,
    /// The join succeeded. This is the last line.
    Joined {
        /// The cluster.
        cluster: Cluster,
        /// This node.
        node: Node,
    },
    /// The join failed. This is the last line.
    Failed {
        /// Why the join failed.
        error: Failure,
    },
}

/// A cluster member, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node's ID.
    pub id: String,
    /// The node's name, made unique within the cluster.
    pub name: String,
    /// Whether it is the node that sent this response.
    pub this: bool,
    /// `manager` or `worker`.
    pub role: String,
    /// `alive`, `suspect`, `down`, `unknown`, `agent-lost` (only its kernel responds, through the
    /// tunnel), `no-tunnel` (its agent responds, but a tunnel does not) or `forked` (two machines
    /// use its identity).
    pub state: String,
    /// The underlay address and port. For a forked node it includes the other addresses at which it
    /// was seen.
    pub address: Option<String>,
    /// Seconds since the last contact; `null` for this node, or if there was none.
    pub last_contact_seconds: Option<u64>,
    /// The node's overlayd version, if known.
    pub version: Option<String>,
    /// The highest protocol level that the node supports, if known.
    #[serde(default)]
    pub level: Option<u16>,
    /// How the node was admitted: `genesis` (it created the cluster), `token` or `approval`.
    pub admitted: String,
    /// Seconds without contact with a manager after which the node leaves; `null` if it is not
    /// ephemeral.
    #[serde(default)]
    pub ephemeral_seconds: Option<u32>,
    /// The size of the node's current records, which every member stores.
    #[serde(default)]
    pub written: Size,
    /// The node's record quota.
    #[serde(default)]
    pub may_write: Size,
    /// The node's labels, which managers set for placement constraints.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Whether the node is drained. Its backends then get no new connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// Its address on the link to the hub; absent without a hub.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay_address: Option<String>,
    /// The name of the hub, if this node's traffic to it is relayed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
}

/// The Docker daemon that a node's agent serves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerDaemon {
    /// The IDs of its `bridge`, `host` and `none` networks, which tell it from other daemons. Empty
    /// if Docker does not run.
    pub builtin_networks: BTreeSet<String>,
    /// Whether the node shows no trace of Docker, not even of a stopped one. Agents before 0.6.0 do
    /// not report it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub absent: bool,
    /// The directory in which its users keep releases and copied files. Agents before 0.5.0 have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_directory: Option<String>,
    /// The parent of the discovery sockets' directories. Agents before 0.5.0 do not name it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discovery_directory: Option<String>,
    /// The stacks whose secrets and configs `stack deploy --prepare` has saved on the node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub prepared_stacks: BTreeSet<String>,
}

/// The result of removing a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedNode {
    /// The removed node.
    pub node: Node,
    /// The endpoints that were on it, as `network/name` or ID.
    pub endpoints: Vec<String>,
    /// The names of the nodes that it had admitted.
    pub admitted: Vec<String>,
}

/// A host that is waiting for approval to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingJoin {
    /// The name that the host requested.
    pub name: String,
    /// The node ID that it would have.
    pub node: String,
    /// The address that the request came from.
    pub address: String,
    /// Seconds until the request expires.
    pub expires_seconds: u64,
}

/// A request to admit a waiting host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApproveRequest {
    /// The new node's role: `worker` (the default) or `manager`.
    #[serde(default)]
    pub role: Option<String>,
}

/// A request to promote a worker to manager.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromoteRequest {
    /// The seed of the cluster's recovery key, as written in its file. With it, no manager is
    /// needed.
    #[serde(default)]
    pub recovery_key: Option<String>,
}

/// A request to create a join token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRequest {
    /// The role of the nodes that it admits: `worker` (the default) or `manager`.
    #[serde(default)]
    pub role: Option<String>,
    /// The token's lifetime in seconds. The default is 24 hours.
    #[serde(default)]
    pub ttl_seconds: Option<u64>,
    /// How many nodes it may admit. The default is unlimited for workers, and 2 for managers.
    #[serde(default)]
    pub uses: Option<u32>,
}

/// A join token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The token's ID, which is a prefix of its public key.
    pub id: String,
    /// The role of the nodes that it admits: `worker` or `manager`.
    pub role: String,
    /// Seconds until it expires; 0 if it has expired.
    pub expires_seconds: u64,
    /// How many more nodes it may admit; `null` if unlimited.
    pub uses_left: Option<u32>,
    /// How many nodes it has admitted.
    pub used: u32,
    /// The name of the manager that created it.
    pub minted_by: String,
}

/// A new join token with its secret. The secret cannot be retrieved later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MintedToken {
    /// The token's public details.
    pub token: Token,
    /// The value for `overlayd join --token`. It starts with `OVL1-`.
    pub secret: String,
}

/// A request to attach a sandbox (a network namespace) on this node to a network. Set either `pid`
/// or `netns`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachRequest {
    /// The network's name or ID.
    pub network: String,
    /// The endpoint's DNS name.
    #[serde(default)]
    pub name: Option<String>,
    /// Additional DNS names.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Static addresses, at most one per family. The others are allocated.
    #[serde(default)]
    pub ips: Vec<IpAddr>,
    /// A static MAC address. By default it is derived from the IP address.
    #[serde(default)]
    pub mac: Option<String>,
    /// Labels for the endpoint.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The name of the service that the endpoint is a backend of.
    #[serde(default)]
    pub service: Option<String>,
    /// Ports of this node to forward to this endpoint only.
    #[serde(default)]
    pub ports: Vec<PortRequest>,
    /// Upstream DNS servers (port 53) for names outside the cluster. The default is the host's own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<IpAddr>,
    /// A process whose network namespace is the sandbox. The endpoint is deleted when the process
    /// exits.
    #[serde(default)]
    pub pid: Option<u32>,
    /// The path of a network namespace. The endpoint is deleted when the namespace is removed.
    #[serde(default)]
    pub netns: Option<String>,
    /// The interface name in the sandbox. The default is the first free `ethN`.
    #[serde(default)]
    pub ifname: Option<String>,
}

/// The label of an endpoint whose container engine binds the published ports on the host, and
/// checks that they are free.
pub const RESERVED_BY: &str = "overlayd.ports-reserved-by";

/// An endpoint: the attachment of one sandbox to one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The endpoint's ID.
    pub id: String,
    /// The endpoint's DNS name, or a prefix of its ID if it has none.
    pub name: String,
    /// Additional DNS names.
    pub aliases: Vec<String>,
    /// The name of its network.
    pub network: String,
    /// The name of its node.
    pub node: String,
    /// Its IP addresses.
    pub ips: Vec<IpAddr>,
    /// Its MAC address.
    pub mac: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The name of the service that it declares itself a backend of.
    pub service: Option<String>,
    /// Ports of its node that are forwarded to this endpoint only.
    pub ports: Vec<Port>,
    /// `up`, `starting` (reported only by its own node), `down`, `pending`, `contested`,
    /// `conflicted`, `replaced` or `failed`.
    pub state: String,
    /// Why the state is not `up`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// The process that it is tied to. Only its own node reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    /// Its interface name in the sandbox. Only its own node reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ifname: Option<String>,
    /// The path at which the sandbox's network namespace is mounted. Only its own node reports
    /// this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub netns: Option<String>,
}

impl Endpoint {
    /// Whether `name` is the endpoint's own name, and not the short ID of an unnamed endpoint.
    pub fn is_named(&self) -> bool {
        !self.id.parse::<types::EndpointId>().is_ok_and(|id| id.short() == self.name)
    }
}

/// How one allocation space (VNIs, subnets, or a network's addresses) is divided among the nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingStatus {
    /// The space: `vnis`, `subnets4`, `subnets6`, or a network's name followed by `/4` or `/6`.
    pub ring: String,
    /// The part that each node owns.
    pub shares: Vec<Share>,
}

/// The part of an allocation space that one node owns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The node's name.
    pub node: String,
    /// How many values it owns. This is a decimal string, because IPv6 counts exceed 64 bits.
    pub owned: String,
    /// How many of them are in use.
    pub used: u64,
    /// Its ranges, as `first-last`. In an address space the bounds are addresses.
    pub ranges: Vec<String>,
    /// For a removed node, when its ranges will be reclaimed; otherwise `null`.
    pub removed: Option<String>,
}

/// The kernel changes that are needed to reach the desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanAnswer {
    /// The steps in order, one line of text each.
    pub steps: Vec<String>,
    /// The steps that failed during a repair, each with its error.
    #[serde(default)]
    pub failed: Vec<String>,
}

/// A request to wait until all selected conditions hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitRequest {
    /// Wait until this node's records match those of every member.
    #[serde(default)]
    pub converged: bool,
    /// Ignore unreachable members when waiting for `converged`.
    #[serde(default)]
    pub reachable: bool,
    /// Wait until this host's data plane is in sync.
    #[serde(default)]
    pub in_sync: bool,
    /// Seconds after which the request fails with the code `timeout`. The default is 60.
    #[serde(default)]
    pub timeout_seconds: Option<u64>,
}
