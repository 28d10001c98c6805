//! Services and whole stacks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use words::spec as records;
pub use words::spec::{
    Affinity, EndpointMode, Exposed, HealthCheck, HealthGate, Probe, Protocol, PublishMode,
    SourceIp,
};

use super::NetworkRequest;
use super::ports::{Port, PortNotHeld, PortRequest};

/// Makes a project's networks and services what they should be. What is so already is left alone; doing it twice does nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyRequest {
    /// The project that they belong to.
    pub project: String,
    /// Its networks. A network that a service is on and that is not here must exist.
    #[serde(default)]
    pub networks: Vec<NetworkRequest>,
    /// Its services.
    #[serde(default)]
    pub services: Vec<ServiceRequest>,
    /// Remove what else the project has.
    #[serde(default)]
    pub prune: bool,
    /// Go on where another process has a port on some node: it is published there once it is free.
    #[serde(default)]
    pub ports_later: bool,
    /// Only say what would change.
    #[serde(default)]
    pub dry_run: bool,
}

/// A service of a project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRequest {
    /// Its name, which resolves on its networks.
    pub name: String,
    /// Its networks, by name or id.
    #[serde(default)]
    pub networks: BTreeMap<String, ServiceOnNetwork>,
    /// Endpoints that any of these matches serve it. By default those that say so: started with `--service` and its name, or
    /// with the labels that Docker Compose gives its containers.
    #[serde(default)]
    pub select: Vec<Selector>,
    /// The nodes whose endpoints serve it, by name or id; all if empty.
    #[serde(default)]
    pub nodes: BTreeSet<String>,
    /// How its name resolves: `vip` (the default) or `dnsrr`.
    #[serde(default)]
    pub mode: EndpointMode,
    /// Ports named by SRV records.
    #[serde(default)]
    pub expose: BTreeSet<Exposed>,
    /// The first that matches a backend gives its weight; 1 if none does.
    #[serde(default)]
    pub weights: Vec<Weight>,
    /// Which flows stay together: `none` (the default) or `client-ip`.
    #[serde(default)]
    pub affinity: Affinity,
    /// Whether backends on the client's node are preferred.
    #[serde(default)]
    pub local_first: bool,
    /// How long flows to a leaving backend live on; 10 s by default.
    #[serde(default)]
    pub drain_grace_ms: Option<u64>,
    /// When a backend is healthy.
    #[serde(default)]
    pub health: HealthGate,
    /// Labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Ports of nodes that lead to it.
    #[serde(default)]
    pub ports: Vec<PortRequest>,
    /// Who on its networks may connect to its backends: names, labels as `KEY=VALUE`, or `*`. Everybody if `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_from: Option<BTreeSet<String>>,
    /// Whether there is to be one backend: of several, only the first gets traffic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_replica: bool,
    /// What serves it outside the cluster: `ADDRESS:PORT` or `NAME:PORT`. The TCP port says whether it does.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub external: BTreeSet<String>,
}

/// Matches an endpoint if all that is given holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selector {
    /// It says that it belongs to the service of this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// It has this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// It has all of these labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// Gives backends their share of the flows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weight {
    /// Which backends; with nothing given, all.
    #[serde(flatten)]
    pub backends: Selector,
    /// Their share relative to the others', up to 1000; 0 gets no new flows.
    pub weight: u16,
}

/// A service on one of its networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceOnNetwork {
    /// Further names, which others may share.
    #[serde(default)]
    pub aliases: BTreeSet<String>,
    /// Wanted virtual addresses, at most one of each family.
    #[serde(default)]
    pub vips: Vec<IpAddr>,
}

/// Removes services and networks of a project. What is gone already is no failure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveRequest {
    /// The project.
    pub project: String,
    /// Names of its services.
    #[serde(default)]
    pub services: BTreeSet<String>,
    /// Names of its networks; nothing may be on them.
    #[serde(default)]
    pub networks: BTreeSet<String>,
    /// Only say what would change.
    #[serde(default)]
    pub dry_run: bool,
}

/// What was, or would be, changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyAnswer {
    /// Whether it was done; `false` for a dry run.
    pub applied: bool,
    /// In order; empty if everything is as it should be.
    pub changes: Vec<Change>,
    /// What a person should know beside it.
    #[serde(default)]
    pub notices: Vec<String>,
}

/// A change of a network or service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// `create`, `update` or `remove`.
    pub action: String,
    /// `network` or `service`.
    pub subject: String,
    /// Its name, of services with the project: `shop_web`.
    pub name: String,
    /// Its id, once it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// What differs; of what is created, everything that is not left at its default.
    #[serde(default)]
    pub fields: Vec<FieldChange>,
}

/// A setting that changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldChange {
    /// Its name.
    pub field: String,
    /// What it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// What it is to be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// A service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Its id.
    pub id: String,
    /// Its full name, `project_name`, or the name alone.
    pub name: String,
    /// The project that it belongs to.
    pub project: Option<String>,
    /// Where it is.
    pub networks: Vec<ServiceNetwork>,
    /// How its name resolves.
    pub mode: EndpointMode,
    /// Which endpoints serve it.
    pub select: Vec<Selector>,
    /// Names of the nodes whose endpoints serve it; all if empty.
    pub nodes: Vec<String>,
    /// Ports of nodes that lead to it.
    pub ports: Vec<Port>,
    /// Ports named by SRV records.
    pub expose: BTreeSet<Exposed>,
    /// The first that matches a backend gives its weight; 1 if none does.
    pub weights: Vec<Weight>,
    /// Which flows stay together.
    pub affinity: Affinity,
    /// Whether backends on the client's node are preferred.
    pub local_first: bool,
    /// How long flows to a leaving backend live on.
    pub drain_grace_ms: u64,
    /// When a backend is healthy.
    pub health: HealthGate,
    /// Who on its networks may connect to its backends; everybody if `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_from: Option<Vec<String>>,
    /// Whether there is to be one backend: those elsewhere than at its home get no traffic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_replica: bool,
    /// The node where that one is, once there has been one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<String>,
    /// What serves it outside the cluster.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub external: BTreeSet<String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Containers and processes that serve it, each once however many networks it is on.
    pub backends: usize,
    /// How many of them get traffic.
    pub ready: usize,
    /// `active`; or `conflicted`, or `pending`, with the reason in `detail`.
    pub state: String,
    /// Why it is not `active`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// How often it was written.
    pub revision: u64,
    /// Name of the node that asked for it.
    pub requested_by: String,
}

/// A service on one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceNetwork {
    /// The network's name.
    pub network: String,
    /// The virtual addresses there.
    pub vips: Vec<IpAddr>,
    /// Further names.
    pub aliases: Vec<String>,
    /// The service that holds this one's name there, if it is not this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_held_by: Option<String>,
}

/// A service with what serves it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceDetail {
    /// The service.
    #[serde(flatten)]
    pub service: Service,
    /// Its backends, by network, name and node.
    pub serving: Vec<Backend>,
    /// Ports that the node that answers cannot hold, and so does not publish.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_held: Vec<PortNotHeld>,
}

/// An endpoint that serves a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The endpoint's id.
    pub id: String,
    /// Its name, or the start of its id.
    pub name: String,
    /// Its network.
    pub network: String,
    /// Its node.
    pub node: String,
    /// Its addresses.
    pub ips: Vec<IpAddr>,
    /// `healthy`, `starting`, `unhealthy`, or `unchecked` where nothing is known and nothing asked for.
    pub health: String,
    /// Its share of the flows relative to the others.
    pub weight: u16,
    /// Whether new flows go to it.
    pub ready: bool,
    /// Why none do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Milliseconds until the connections to it that come from the node that answers this end, if it is drained. 0 once they have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections_end_ms: Option<u64>,
}

/// Where a service of one replica is to serve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRequest {
    /// The node's name, or the start of its id.
    pub node: String,
}

/// Names an endpoint of the node that is asked, which is about to leave.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainEndpointRequest {
    /// Its name, `network/name`, or id.
    pub endpoint: String,
}

/// An endpoint that gets no new flows any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drained {
    /// Milliseconds until no service that it serves keeps connections to it.
    pub grace_ms: u64,
}

/// Takes an endpoint or a node out of what gets new flows, or puts it back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainRequest {
    /// Put it back.
    #[serde(default)]
    pub undo: bool,
}

impl From<&records::Selector> for Selector {
    fn from(of: &records::Selector) -> Self {
        let records::Selector { service, name, labels } = of.clone();
        Self { service, name, labels }
    }
}

impl From<&Selector> for records::Selector {
    fn from(of: &Selector) -> Self {
        let Selector { service, name, labels } = of.clone();
        Self { service, name, labels }
    }
}

impl From<&records::Weight> for Weight {
    fn from(of: &records::Weight) -> Self {
        Self { backends: (&of.backends).into(), weight: of.weight }
    }
}

impl From<&Weight> for records::Weight {
    fn from(of: &Weight) -> Self {
        Self { backends: (&of.backends).into(), weight: of.weight }
    }
}

/// For people: `service web`, `name web1 and label role=web`, or `all`.
impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = self.service.iter().map(|service| format!("service {service}"));
        let name = self.name.iter().map(|name| format!("name {name}"));
        let label = self.labels.iter().map(|(key, value)| format!("label {key}={value}"));
        let parts: Vec<_> = service.chain(name).chain(label).collect();
        f.write_str(if parts.is_empty() { "all" } else { "" })?;
        f.write_str(&parts.join(" and "))
    }
}

/// For people: `3 for name web1`.
impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {}", self.weight, self.backends)
    }
}
