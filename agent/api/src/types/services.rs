//! Services, their backends, and the requests that apply or remove a project.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use types::spec as records;
use types::spec::ClientList;
pub use types::spec::{
    Affinity, EndpointMode, Exposed, HealthCheck, HealthGate, Probe, Protocol, PublishMode,
    SourceIp, SwarmService,
};

use super::FailoverStatus;
use super::NetworkRequest;
use super::ports::{Port, PortNotHeld, PortRequest};

/// The longest request body that the agent reads. It leaves 16 KiB for each of a thousand services.
pub const MAX_REQUEST_BYTES: usize = 16 << 20;

/// A request to create or update the networks and services of a project. It is idempotent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyRequest {
    /// The project's name.
    pub project: String,
    /// The project's networks. Any other network that a service uses must already exist.
    #[serde(default)]
    pub networks: Vec<NetworkRequest>,
    /// The project's services.
    #[serde(default)]
    pub services: Vec<ServiceRequest>,
    /// Remove the project's networks and services that this request does not list.
    #[serde(default)]
    pub prune: bool,
    /// Continue if another process uses a published port on some node. The port is published there
    /// once it is free.
    #[serde(default)]
    pub ports_later: bool,
    /// Containers that have all of these labels keep the restrictions that the request would lift,
    /// until they stop. A rollback names the containers that it is about to remove.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub retain_for: BTreeMap<String, String>,
    /// A deployment to record in the same write, so that a service's standbys always suit its
    /// definition. Only a manager may give one. Agents before 0.5.0 ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Box<super::Deployment>>,
    /// Report the changes without making them.
    #[serde(default)]
    pub dry_run: bool,
}

/// The desired settings of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRequest {
    /// The service's name, which resolves in DNS on its networks.
    pub name: String,
    /// The service's networks, keyed by name or ID.
    #[serde(default)]
    pub networks: BTreeMap<String, ServiceOnNetwork>,
    /// An endpoint that matches any of these selectors is a backend. The default matches endpoints
    /// that were started with `--service` and this service's name, and Docker Compose's containers
    /// for this project and service.
    #[serde(default)]
    pub select: Vec<Selector>,
    /// Restricts backends to these nodes, by name or ID. Empty means all nodes.
    #[serde(default)]
    pub nodes: BTreeSet<String>,
    /// How the name resolves: `vip` (the default) or `dnsrr`.
    #[serde(default)]
    pub mode: EndpointMode,
    /// Ports to list in SRV records.
    #[serde(default)]
    pub expose: BTreeSet<Exposed>,
    /// Ports by SRV service name: `mongodb` gives records at `_mongodb._tcp.NAME`. Each range must
    /// be a single port.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub port_names: BTreeMap<String, BTreeSet<Exposed>>,
    /// DNS names that resolve only in this service's containers, each to the service or endpoint
    /// that it maps to.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, String>,
    /// Accept aliases that are not valid DNS names, as Docker does. A trailing dot is removed, and
    /// other such aliases are ignored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lenient_aliases: bool,
    /// Backend weights. The first matching rule applies, and the default weight is 1.
    #[serde(default)]
    pub weights: Vec<Weight>,
    /// Session affinity: `none` (the default) or `client-ip`.
    #[serde(default)]
    pub affinity: Affinity,
    /// Whether to prefer backends on the client's node.
    #[serde(default)]
    pub local_first: bool,
    /// The key of a node label. Backends are preferred if their node has the same value as the
    /// client's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefer_same: Option<String>,
    /// How long connections to a draining backend stay open, in milliseconds. The default is 10
    /// seconds.
    #[serde(default)]
    pub drain_grace_ms: Option<u64>,
    /// How the health of backends is determined.
    #[serde(default)]
    pub health: HealthGate,
    /// Labels for the service.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Ports to publish on nodes.
    #[serde(default)]
    pub ports: Vec<PortRequest>,
    /// The clients on its networks that may connect to its backends: names, labels as `KEY=VALUE`,
    /// or `*`. From protocol level 7, each can have ports, as in `web:80,53/udp`. After a label,
    /// ports need a protocol, as in `tier=front:80/tcp`. Omit it to allow all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_from: Option<BTreeSet<String>>,
    /// The destinations outside their networks that its containers may connect to, such as
    /// `api.example.com:443`, `*.example.org` or `192.0.2.0/24:53/udp`. Omit it to allow all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_to: Option<BTreeSet<String>>,
    /// The client addresses and ranges that may connect to its published ports. Omit it to allow
    /// all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sources: Option<BTreeSet<String>>,
    /// Whether the service has a single replica. If several backends run, only the first gets
    /// traffic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_replica: bool,
    /// Whether each backend keeps data on its own host. `status` then warns if backends run on
    /// several hosts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_data: bool,
    /// What Swarm's API shows of it, if a Swarm file defines it.
    /// A request without it keeps the stored value, unless it adds or removes labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swarm: Option<SwarmService>,
    /// Up to 256 addresses on its networks that containers request explicitly. Automatic allocation
    /// skips them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub static_addresses: BTreeSet<IpAddr>,
    /// Backends outside the cluster, as `ADDRESS:PORT` or `NAME:PORT`. A TCP connection to the port
    /// is the health check.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub external: BTreeSet<String>,
}

impl ServiceRequest {
    /// Whether the service or one of its ports has `sources`.
    pub fn has_sources(&self) -> bool {
        self.sources.is_some() || self.ports.iter().any(|port| port.sources.is_some())
    }

    /// Whether its `allow_from` is valid and has ports, which need protocol level 7.
    pub fn has_allowed_ports(&self) -> bool {
        ClientList::parse(self.allow_from.iter().flatten()).is_ok_and(|list| list.has_ports())
    }
}

/// Selects the endpoints that match all of the given fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selector {
    /// The service name that the endpoint declares.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The endpoint's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Labels that the endpoint must all have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// A load-balancing weight for the backends that match all of the given fields, or for all backends
/// if none is given.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weight {
    /// The backends that the weight applies to.
    #[serde(flatten)]
    pub backends: Selector,
    /// The relative weight, up to 1000. A backend with weight 0 gets no new connections.
    pub weight: u16,
}

/// The desired settings of a service on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceOnNetwork {
    /// Additional DNS names. Other services and endpoints may use the same ones.
    #[serde(default)]
    pub aliases: BTreeSet<String>,
    /// Static virtual IP addresses, at most one per family.
    #[serde(default)]
    pub vips: Vec<IpAddr>,
}

/// A request to remove services and networks of a project. Those that do not exist are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveRequest {
    /// The project's name.
    pub project: String,
    /// The names of the services to remove.
    #[serde(default)]
    pub services: BTreeSet<String>,
    /// The names of the networks to remove. They must be unused.
    #[serde(default)]
    pub networks: BTreeSet<String>,
    /// Report the changes without making them.
    #[serde(default)]
    pub dry_run: bool,
}

/// The changes that a request made, or would make.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyAnswer {
    /// Whether the changes were made; `false` for a dry run.
    pub applied: bool,
    /// The changes in order. Empty if everything is up to date.
    pub changes: Vec<Change>,
    /// Informational messages about the request.
    #[serde(default)]
    pub notices: Vec<String>,
    /// Warnings about containers that lose their restrictions, because the cluster's protocol level
    /// is too low to retain them. `notices` includes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unretained: Vec<String>,
}

/// A change to a network or service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// `create`, `update` or `remove`.
    pub action: String,
    /// `network` or `service`.
    pub subject: String,
    /// The object's name. A service's name includes its project, as in `shop_web`.
    pub name: String,
    /// The object's ID; absent if it has none yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The settings that change. For a new object, these are the settings that differ from their
    /// defaults.
    #[serde(default)]
    pub fields: Vec<FieldChange>,
}

/// A change to one setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldChange {
    /// The setting's name.
    pub field: String,
    /// The old value, as text; absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// The new value, as text; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// A service: a DNS name and a load balancer for a set of backends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The service's ID.
    pub id: String,
    /// The full name: `PROJECT_NAME`, or the name alone if it has no project.
    pub name: String,
    /// The project that it belongs to.
    pub project: Option<String>,
    /// The networks that it is on.
    pub networks: Vec<ServiceNetwork>,
    /// How the name resolves.
    pub mode: EndpointMode,
    /// An endpoint that matches any of these selectors is a backend.
    pub select: Vec<Selector>,
    /// The names of the nodes that backends are restricted to. Empty means all nodes.
    pub nodes: Vec<String>,
    /// The ports that it publishes on nodes.
    pub ports: Vec<Port>,
    /// The ports listed in SRV records.
    pub expose: BTreeSet<Exposed>,
    /// Ports by SRV service name: `mongodb` gives records at `_mongodb._tcp.NAME`. Each range must
    /// be a single port.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub port_names: BTreeMap<String, BTreeSet<Exposed>>,
    /// DNS names that resolve only in this service's containers, each to the service or endpoint
    /// that it maps to.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, String>,
    /// Backend weights. The first matching rule applies, and the default weight is 1.
    pub weights: Vec<Weight>,
    /// Session affinity.
    pub affinity: Affinity,
    /// Whether backends on the client's node are preferred.
    pub local_first: bool,
    /// The node label whose value preferred backends share with the client's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefer_same: Option<String>,
    /// How long connections to a draining backend stay open, in milliseconds.
    pub drain_grace_ms: u64,
    /// How the health of backends is determined.
    pub health: HealthGate,
    /// The clients on its networks that may connect to its backends; absent if all may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_from: Option<Vec<String>>,
    /// The destinations outside their networks that its containers may connect to; absent if it has
    /// no list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_to: Option<Vec<String>>,
    /// The client ranges that may connect to its published ports; absent if it has no list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sources: Option<Vec<String>>,
    /// Whether the service has a single replica. Backends on nodes other than `home` then get no
    /// traffic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_replica: bool,
    /// The node that a single-replica service is pinned to; absent until it has had a backend.
    /// It has no effect while the service has standbys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<String>,
    /// Its backends outside the cluster.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub external: BTreeSet<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The number of backends. A container or process counts once, even if it is on several
    /// networks.
    pub backends: usize,
    /// The number of backends that get traffic.
    pub ready: usize,
    /// The number of containers that should be running; absent unless `overlayd up` deployed some.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    /// How many of the `replicas` are not running, or are on an unreachable node.
    #[serde(default)]
    pub missing: u32,
    /// The number of containers that have completed, if any. They are not among the `replicas`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed: Option<u32>,
    /// Its standbys; absent unless it fails over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<FailoverStatus>,
    /// `active`, `conflicted` or `pending`.
    pub state: String,
    /// Why the state is not `active`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// A counter that increases each time the service is written.
    pub revision: u64,
    /// The name of the node that requested the service.
    pub requested_by: String,
}

/// A service's addresses and names on one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceNetwork {
    /// The network's name.
    pub network: String,
    /// The service's virtual IP addresses on the network.
    pub vips: Vec<IpAddr>,
    /// Additional DNS names.
    pub aliases: Vec<String>,
    /// The other service that holds this service's DNS name on the network; absent if there is no
    /// conflict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_held_by: Option<String>,
}

impl Service {
    /// Whether only one replica gets traffic. A service with standbys ignores `one_replica`.
    pub fn is_limited_to_one_replica(&self) -> bool {
        let has_standbys =
            self.failover.as_ref().is_some_and(|failover| !failover.standbys.is_empty());
        self.one_replica && !has_standbys
    }
}

/// A service with its backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceDetail {
    /// The service.
    #[serde(flatten)]
    pub service: Service,
    /// Its backends, sorted by network, name and node.
    pub serving: Vec<Backend>,
    /// The ports that this node cannot bind, and therefore does not publish.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_held: Vec<PortNotHeld>,
}

/// An endpoint that serves a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The endpoint's ID.
    pub id: String,
    /// The endpoint's name, or a prefix of its ID if it has none.
    pub name: String,
    /// The name of its network.
    pub network: String,
    /// The name of its node.
    pub node: String,
    /// Its IP addresses.
    pub ips: Vec<IpAddr>,
    /// `healthy`, `starting`, `unhealthy`, or `unchecked` if no health check applies.
    pub health: String,
    /// Its relative load-balancing weight.
    pub weight: u16,
    /// Whether it is eligible for new connections. While no backend is, starting ones get those
    /// from inside the network.
    pub ready: bool,
    /// Why it gets no new connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// For a drained backend, the milliseconds until this node closes its connections to it; 0 once
    /// it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections_end_ms: Option<u64>,
    /// The short ID of its container; absent if it is not a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
    /// Whether the backend itself is drained. A drain of its node does not set this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
}

/// A request to pin a single-replica service to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRequest {
    /// The node's name, or a prefix of its ID.
    pub node: String,
}

/// A request to drain an endpoint on this node before it is detached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainEndpointRequest {
    /// The endpoint's name, `network/name`, `node/name`, ID or container ID.
    pub endpoint: String,
}

/// The result of draining an endpoint, which now gets no new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drained {
    /// Milliseconds until the drain period of all its services is over.
    pub grace_ms: u64,
}

/// A request to stop sending new connections to a backend or a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainRequest {
    /// Resume sending new connections instead.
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

/// Formats as `service web`, `name web1 and label role=web`, or `all`.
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

/// Formats as `3 for name web1`.
impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {}", self.weight, self.backends)
    }
}
