//! What travels over the API. Field names are public: they are what `--json` prints.
//! [`routes`](crate::routes) says where.

mod encryption;
mod networks;
mod pairs;
mod policies;
mod ports;
mod services;
mod traffic;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use words::Size;

use crate::failure::Failure;

pub use encryption::{Encryption, Tunnel};
pub use networks::{Network, NetworkDetail, NetworkRequest};
pub use pairs::{Pair, TestRequest, Through};
pub use policies::{Flow, Flows, Policy, PolicyRequest, PolicyTest, PolicyVerdict, SettingRequest};
pub use ports::run;
pub use ports::{Port, PortConflict, PortNotHeld, PortRequest, Published};
pub use services::{
    Affinity, ApplyAnswer, ApplyRequest, Backend, Change, DrainEndpointRequest, DrainRequest,
    Drained, EndpointMode, Exposed, FieldChange, HealthCheck, HealthGate, MoveRequest, Probe,
    Protocol, PublishMode, RemoveRequest, Selector, Service, ServiceDetail, ServiceNetwork,
    ServiceOnNetwork, ServiceRequest, SourceIp, Weight,
};
pub use traffic::{Traffic, TrafficOfBackend};

/// The answer that says no more than that it was done: `{}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {}

/// A backup of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupAnswer {
    /// The content of the backup file, in base64 (RFC 4648, section 4).
    pub base64: String,
}

impl From<()> for Done {
    fn from((): ()) -> Self {
        Self {}
    }
}

/// Answers in order: who am I, who is alive, is the data plane in sync, what is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The agent's version.
    pub version: String,
    /// `starting`, `unjoined`, `joining`, `joined` or `removed`.
    pub phase: String,
    /// This node, once joined.
    pub node: Option<Node>,
    /// The cluster's id and name, once joined.
    pub cluster: Option<Cluster>,
    /// What workers may do that concerns others, once joined: `networks=32,serve`.
    pub workers_may: Option<String>,
    /// Members by what this node can say of them.
    pub members: MemberCounts,
    /// Whether this node's view equals its peers'.
    pub converged: Convergence,
    /// The data plane.
    pub data_plane: DataPlane,
    /// What carries this node's encrypted networks, if it takes part in any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// Where this host's own programs are answered names of the cluster, if they should be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names: Option<HostNames>,
    /// What is wrong, worst first.
    pub problems: Vec<Problem>,
    /// What is as somebody has set it, and good to know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
}

/// The name server for a host's own programs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostNames {
    /// The domain that it has.
    pub domain: String,
    /// Where it listens.
    pub listen: SocketAddr,
    /// Why it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its protocol level; `None` from an agent that predates levels.
    #[serde(default)]
    pub level: Option<u16>,
}

/// The result of raising the cluster's protocol level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaisedLevel {
    /// The level now.
    pub level: u16,
    /// The level before; the same if it was the highest already.
    pub previous: u16,
}

/// Members by state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCounts {
    /// This node and those that answer.
    pub alive: usize,
    /// Those being asked.
    pub suspect: usize,
    /// Those that do not answer.
    pub down: usize,
}

/// Whether this node's records equal its peers'.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Convergence {
    /// Members with equal records at the last comparison.
    pub equal: usize,
    /// Names of members that differ.
    pub differing: Vec<String>,
    /// Names of members with whom records could not be compared.
    pub unreachable: Vec<String>,
}

/// The data plane against what it should be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPlane {
    /// Whether the last pass found or made everything as it should be, and none hangs.
    pub in_sync: bool,
    /// Seconds since it is in, or out of, sync.
    pub since_seconds: u64,
    /// Networks on this node.
    pub networks: usize,
    /// Endpoints on this node.
    pub endpoints: usize,
    /// Steps that failed in the last pass.
    pub failed: Vec<String>,
    /// Frames dropped by the guards, by reason.
    pub dropped: BTreeMap<String, u64>,
}

/// Something wrong.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    /// Stable, for programs.
    pub code: String,
    /// What is wrong.
    pub message: String,
    /// The next command to try.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// Makes a cluster of one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitRequest {
    /// The cluster's name.
    #[serde(default)]
    pub name: Option<String>,
    /// Public half of the recovery key, base32 of 32 bytes.
    pub recovery: String,
    /// `IP|IFACE[:port]`, or several with commas between them, the best first; overrides the agent's.
    #[serde(default)]
    pub advertise: Option<String>,
    /// `CIDR[,PREFIX]`: where IPv4 subnets come from, and how long their prefixes are.
    #[serde(default)]
    pub pool: Option<String>,
    /// What workers may do that concerns others, if not the default.
    #[serde(default)]
    pub workers_may: Option<String>,
    /// Whether networks are encrypted unless somebody says otherwise.
    #[serde(default)]
    pub encrypted: bool,
}

/// Changes settings of the cluster; what is not said stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsRequest {
    /// What workers may do that concerns others: `networks=32,serve,services,ports,names`, or `nothing`.
    #[serde(default)]
    pub workers_may: Option<String>,
    /// Whether new networks are encrypted unless somebody says otherwise.
    #[serde(default)]
    pub encrypted: Option<bool>,
}

/// A new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitAnswer {
    /// The cluster.
    pub cluster: Cluster,
    /// This node.
    pub node: Node,
    /// Underlay address and port that others join.
    pub advertise: String,
    /// A token for managers: 2 uses, 24 h.
    pub manager_token: String,
    /// A token for workers: 24 h.
    pub worker_token: String,
}

/// Joins a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// `IP[:port]` or `name[:port]` of members, tried in order.
    pub peers: Vec<String>,
    /// A token; without it, a person approves.
    #[serde(default)]
    pub token: Option<String>,
    /// `IP|IFACE[:port]`, or several with commas between them, the best first; overrides the agent's.
    #[serde(default)]
    pub advertise: Option<String>,
    /// Seconds to try for; the agent's default is 30, or 600 when waiting for approval.
    #[serde(default)]
    pub timeout_seconds: Option<u64>,
    /// Seconds without a manager after which this host leaves by itself, if it is a worker.
    #[serde(default)]
    pub ephemeral_seconds: Option<u64>,
}

/// A line of a join's progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "step")]
pub enum JoinProgress {
    /// Trying a peer.
    Contacting {
        /// The peer.
        peer: String,
    },
    /// A peer did not work out; the next is tried, or the same again.
    PeerFailed {
        /// The peer.
        peer: String,
        /// Why.
        error: String,
    },
    /// Waiting for a person: `overlayd node approve CODE` on a manager.
    Waiting {
        /// Six characters.
        code: String,
        /// Name of the manager that shows the same.
        manager: String,
    },
    /// Let in; records are being fetched.
    Syncing,
    /// Done.
    Joined {
        /// The cluster.
        cluster: Cluster,
        /// This node.
        node: Node,
    },
    /// Gave up.
    Failed {
        /// Why.
        error: Failure,
    },
}

/// A member as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its id.
    pub id: String,
    /// Its name, made unique.
    pub name: String,
    /// Whether it is this node.
    pub this: bool,
    /// `manager` or `worker`.
    pub role: String,
    /// `alive`, `suspect`, `down` or `unknown`; `agent-lost` if its kernel goes on answering through the tunnel, and `no-tunnel` if only its agent
    /// answers; `forked` if two machines run with its identity.
    pub state: String,
    /// Underlay address and port; of a forked node also where else it was met.
    pub address: Option<String>,
    /// Seconds since it was last heard of; `None` for this node, or if never.
    pub last_contact_seconds: Option<u64>,
    /// Its overlayd version.
    pub version: Option<String>,
    /// The highest protocol level that it supports, if known.
    #[serde(default)]
    pub level: Option<u16>,
    /// How it was let in: `genesis`, `token` or `approval`.
    pub admitted: String,
    /// Seconds without a manager after which it leaves by itself; `None` for one that stays.
    #[serde(default)]
    pub ephemeral_seconds: Option<u32>,
    /// How much of what it has written stands. Everybody keeps that.
    #[serde(default)]
    pub written: Size,
    /// How much it may write.
    #[serde(default)]
    pub may_write: Size,
}

/// What a removal did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedNode {
    /// The removed node.
    pub node: Node,
    /// Its endpoints, `network/name` or id.
    pub endpoints: Vec<String>,
    /// Names of nodes that it had let in.
    pub admitted: Vec<String>,
}

/// Someone who waits to be let in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingJoin {
    /// The name it gives itself.
    pub name: String,
    /// The node id it would have.
    pub node: String,
    /// Where it came from.
    pub address: String,
    /// Seconds until it is forgotten.
    pub expires_seconds: u64,
}

/// Lets a node in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApproveRequest {
    /// `worker` (the default) or `manager`.
    #[serde(default)]
    pub role: Option<String>,
}

/// Makes a worker a manager.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromoteRequest {
    /// The seed of the cluster's recovery key, as its file has it: then no manager is needed.
    #[serde(default)]
    pub recovery_key: Option<String>,
}

/// Mints a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRequest {
    /// `worker` (the default) or `manager`.
    #[serde(default)]
    pub role: Option<String>,
    /// Seconds it lives; 24 h by default.
    #[serde(default)]
    pub ttl_seconds: Option<u64>,
    /// Nodes it lets in; no limit by default for workers, 2 for managers.
    #[serde(default)]
    pub uses: Option<u32>,
}

/// A token as everyone may see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Start of its public key.
    pub id: String,
    /// `worker` or `manager`.
    pub role: String,
    /// Seconds left; 0 when expired.
    pub expires_seconds: u64,
    /// Nodes that it may still let in; `None` is no limit.
    pub uses_left: Option<u32>,
    /// Nodes that it has let in.
    pub used: u32,
    /// Name of the manager that minted it.
    pub minted_by: String,
}

/// A fresh token; the secret is shown once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MintedToken {
    /// What is public of it.
    pub token: Token,
    /// `OVL1-…`, for `overlayd join --token`.
    pub secret: String,
}

/// Attaches a sandbox to networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachRequest {
    /// The network, by name or id.
    pub network: String,
    /// The endpoint's name.
    #[serde(default)]
    pub name: Option<String>,
    /// Further names.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Wanted addresses, at most one of each family.
    #[serde(default)]
    pub ips: Vec<IpAddr>,
    /// A wanted MAC; by default that which follows from its address.
    #[serde(default)]
    pub mac: Option<String>,
    /// Labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The service it belongs to.
    #[serde(default)]
    pub service: Option<String>,
    /// Ports of this node that lead to it, and to nobody else.
    #[serde(default)]
    pub ports: Vec<PortRequest>,
    /// Name servers that this host asks for it, on port 53, about names that are none of the cluster's; by default its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<IpAddr>,
    /// A process whose network namespace is the sandbox; the endpoint lives as long as it does.
    #[serde(default)]
    pub pid: Option<u32>,
    /// Path of a network namespace; the endpoint lives as long as that is there.
    #[serde(default)]
    pub netns: Option<String>,
    /// Name of the interface; the first free `ethN` by default.
    #[serde(default)]
    pub ifname: Option<String>,
}

/// Label of an endpoint whose container engine holds its ports on the host itself, and looks whether they are free.
pub const RESERVED_BY: &str = "overlayd.ports-reserved-by";

/// An endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// Its id.
    pub id: String,
    /// Its name, or the start of its id.
    pub name: String,
    /// Further names.
    pub aliases: Vec<String>,
    /// Name of its network.
    pub network: String,
    /// Name of its node.
    pub node: String,
    /// Its addresses.
    pub ips: Vec<IpAddr>,
    /// Its MAC.
    pub mac: String,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// The service it belongs to.
    pub service: Option<String>,
    /// Ports of its node that lead to it, and to nobody else.
    pub ports: Vec<Port>,
    /// `up`, `starting` (on its own node), `pending`, `contested`, `conflicted`, or `failed` (with the reason in `detail`).
    pub state: String,
    /// Why it is not `up`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Its process, on its own node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    /// Its interface, on its own node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ifname: Option<String>,
}

/// Who holds what of one index space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingStatus {
    /// `vnis`, `subnets4`, `subnets6`, or a network's name with `/4` or `/6`.
    pub ring: String,
    /// Name of the node, and how much it holds.
    pub shares: Vec<Share>,
}

/// One node's part of a ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// Name of the node.
    pub node: String,
    /// Indices it owns; a decimal number, since IPv6 rings exceed 64 bits.
    pub owned: String,
    /// Indices in use by its endpoints.
    pub used: u64,
    /// Its ranges, `first-last`, as addresses where the ring is of addresses.
    pub ranges: Vec<String>,
    /// If it was removed: when others get this.
    pub removed: Option<String>,
}

/// What would be done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanAnswer {
    /// Steps, one line each, in order.
    pub steps: Vec<String>,
    /// Steps that failed, with the reason (`verify --repair`).
    #[serde(default)]
    pub failed: Vec<String>,
}

/// Waits for a condition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitRequest {
    /// Until records equal every member's.
    #[serde(default)]
    pub converged: bool,
    /// Leave out members that cannot be reached.
    #[serde(default)]
    pub reachable: bool,
    /// Until the data plane is in sync.
    #[serde(default)]
    pub in_sync: bool,
    /// Seconds after which the request fails with `timeout`.
    #[serde(default)]
    pub timeout_seconds: Option<u64>,
}

/// Something that happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Unix milliseconds.
    pub at_unix_ms: u64,
    /// `node`, `network`, `endpoint`, `service`, `policy`, `port`, `data_plane` or `problem`.
    pub subject: String,
    /// What it is about: a name or an id.
    pub name: String,
    /// `joined`, `alive`, `suspect`, `down`, `promoted`, `demoted`, `removed`, `created`, `updated`, `attached`, `detached`, `conflicted`, `settled`, `in_sync`, `failed`, `refused`, `held`…
    pub action: String,
    /// More, for people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}
