//! The specification of a service, as a user writes it.

mod allow_list;
mod by_number;
pub mod check;
mod client_list;
mod external;
mod party;
mod source_list;
mod swarm;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

pub use allow_list::{AllowList, Destination, HostPattern};
pub use by_number::PortsByNumber;
pub use check::is_bounded;
pub use check::{SpecError, check_name, check_ports};
pub use client_list::{AllowedClient, ClientList};
pub use external::External;
pub use party::{ParsePartyError, Party};
pub use source_list::{SourceList, parse_range};
pub use swarm::SwarmService;

/// A service as the user specifies it. It holds no ids except those of nodes, so it can be written
/// and validated anywhere.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// Its name, which resolves on its networks.
    pub name: String,
    /// The project that it belongs to, which is part of its cluster-wide name.
    pub project: Option<String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// An endpoint that matches any of these selectors is a backend.
    pub select: Vec<Selector>,
    /// How its name resolves.
    pub mode: EndpointMode,
    /// The published ports.
    pub ports: Vec<PublishedPort>,
    /// Ports that get SRV records, in addition to the target ports of `ports`.
    pub expose: BTreeSet<Exposed>,
    /// The first rule that matches a backend gives its weight; 1 if none does.
    pub weights: Vec<Weight>,
    /// The session affinity.
    pub affinity: Affinity,
    /// Whether backends on the client's node are preferred.
    pub local_first: bool,
    /// How long existing flows to a draining backend continue, in milliseconds.
    pub drain_grace_ms: u64,
    /// How the health of a backend is determined.
    pub health: HealthGate,
    /// The parties on its networks that may connect to every port of its backends; all if `None`.
    #[serde(skip)]
    pub allow_from: Option<BTreeSet<Party>>,
    /// The parties that may connect to some ports. It is empty if `allow_from` is `None`.
    /// [`allowed_clients`](Self::allowed_clients) combines both.
    #[serde(skip)]
    pub allow_from_ports: BTreeMap<Party, BTreeSet<Exposed>>,
    /// Whether it has a single replica. Only the backend on its pinned node gets traffic.
    #[serde(skip)]
    pub one_replica: bool,
    /// Its backends outside the cluster. They apply only if a manager requested the service.
    #[serde(skip)]
    pub external: BTreeSet<External>,
    /// SRV service names for ports that need not be published.
    #[serde(skip)]
    pub port_names: PortNames,
    /// DNS names that exist only in its own containers, each with the name that it stands for.
    #[serde(skip)]
    pub links: BTreeMap<String, String>,
    /// Whether each backend keeps data on its own host. It only causes a warning.
    #[serde(skip)]
    pub host_data: bool,
    /// Addresses on its networks that containers request explicitly. Automatic allocation skips
    /// them.
    #[serde(skip)]
    pub static_addresses: BTreeSet<IpAddr>,
    /// What its containers may connect to outside their networks; anything if `None`.
    #[serde(skip)]
    pub allow_to: Option<AllowList>,
    /// The clients that may connect to its published ports; all if `None`.
    #[serde(skip)]
    pub sources: Option<SourceList>,
    /// The lists that replace `sources` for some ports, each with their indices in `ports`.
    #[serde(skip)]
    pub port_sources: BTreeMap<SourceList, BTreeSet<usize>>,
    /// What Swarm's API shows of it, if a Swarm file defines it.
    #[serde(skip)]
    pub swarm: Option<SwarmService>,
    /// A node label. Backends are preferred if their node has the same value as the client's.
    #[serde(skip)]
    pub prefer_same: Option<String>,
}

/// Single ports by their SRV service name, without the underscore.
pub type PortNames = BTreeMap<String, BTreeSet<Exposed>>;

/// Matches an endpoint on the service's networks if all given conditions are true.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selector {
    /// The endpoint claims to belong to the service with this name.
    pub service: Option<String>,
    /// The endpoint holds this name.
    pub name: Option<String>,
    /// The endpoint has all of these labels.
    pub labels: BTreeMap<String, String>,
}

/// The load-balancing weight of the selected backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weight {
    /// The backends that get this weight. An empty selector matches all.
    pub backends: Selector,
    /// Their share, relative to the others'; 0 gets no new flows.
    pub weight: u16,
}

/// A range of ports that the service exposes to its networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Exposed {
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
    /// Their protocol.
    #[serde(default)]
    pub protocol: Protocol,
}

/// What decides whether a backend is healthy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthGate {
    /// The container engine's health status, if the backend's node reports one.
    #[default]
    Engine,
    /// Health is ignored: every backend is treated as healthy.
    Disabled,
    /// A health check that the backend must pass.
    Check(HealthCheck),
}

/// How a service's name resolves.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum EndpointMode {
    /// To one virtual address per network and family.
    #[default]
    Vip,
    /// To every eligible backend.
    Dnsrr,
}

/// A transport protocol with ports.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// Its number in an IP header (IANA).
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }
}

/// On which nodes a port is published.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum PublishMode {
    /// On every node that the port allows.
    #[default]
    Ingress,
    /// Only on nodes with a backend, and forwarded to the local backends.
    Host,
}

/// The source address that a backend sees.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum SourceIp {
    /// Backends see the client's address.
    #[default]
    Keep,
    /// Backends see the ingress node's address.
    Snat,
}

/// Which flows go to the same backend.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Affinity {
    /// Each flow is balanced independently.
    #[default]
    None,
    /// All flows from one client address go to the same backend.
    ClientIp,
}

/// A range of consecutive host ports, forwarded one to one to a range of backend ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The first port on the node.
    pub published: u16,
    /// The number of ports.
    pub count: u16,
    /// The first port of the backend.
    pub target: u16,
    /// The protocol.
    pub protocol: Protocol,
    /// The publish mode: ingress or host.
    pub mode: PublishMode,
    /// The node's address; any, of any family, if `None`.
    pub host_ip: Option<IpAddr>,
    /// The node's interface; any if `None`.
    pub interface: Option<String>,
    /// The source address that a backend sees.
    pub source_ip: SourceIp,
    /// The nodes that it is published on; all if empty.
    pub nodes: BTreeSet<NodeId>,
    /// Its name in SRV records.
    pub name: Option<String>,
}

/// A backend health check. The times are those of Compose, in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The probe to run.
    pub probe: Probe,
    /// The interval between probes.
    pub interval_ms: u64,
    /// The timeout of one probe.
    pub timeout_ms: u64,
    /// How many failures in a row make it unhealthy.
    pub retries: u32,
    /// The period after a backend's start in which failures are not counted.
    pub start_period_ms: u64,
    /// The interval between probes during the start period.
    pub start_interval_ms: u64,
}

/// The test that a health check runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    /// A connection is accepted.
    Tcp {
        /// The port.
        port: u16,
    },
    /// A GET is answered with a status from 200 to 399.
    Http {
        /// The port.
        port: u16,
        /// The path, with its query.
        path: String,
        /// The Host header, if not the address.
        host: Option<String>,
    },
    /// A command in the sandbox exits with status 0.
    Exec {
        /// The program and its arguments.
        command: Vec<String>,
    },
}

impl ServiceSpec {
    /// The default drain grace period. It equals Compose's default stop grace period.
    pub const DRAIN_GRACE_MS: u64 = 10_000;

    /// A service with this name and default settings. It selects the endpoints that claim to belong
    /// to it.
    pub fn new(name: impl Into<String>) -> Self {
        let name = name.into();
        Self {
            select: vec![Selector::service(&name)],
            name,
            project: None,
            labels: BTreeMap::new(),
            mode: EndpointMode::default(),
            ports: Vec::new(),
            expose: BTreeSet::new(),
            weights: Vec::new(),
            affinity: Affinity::default(),
            local_first: false,
            prefer_same: None,
            drain_grace_ms: Self::DRAIN_GRACE_MS,
            health: HealthGate::default(),
            allow_from: None,
            allow_from_ports: BTreeMap::new(),
            allow_to: None,
            sources: None,
            port_sources: BTreeMap::new(),
            one_replica: false,
            host_data: false,
            swarm: None,
            static_addresses: BTreeSet::new(),
            external: BTreeSet::new(),
            port_names: PortNames::new(),
            links: BTreeMap::new(),
        }
    }

    /// The source list of `ports[index]`: its own, or else the service's.
    pub fn sources_of(&self, index: usize) -> Option<&SourceList> {
        self.own_sources_of(index).or(self.sources.as_ref())
    }

    /// The list that replaces the service's for `ports[index]`.
    pub fn own_sources_of(&self, index: usize) -> Option<&SourceList> {
        self.port_sources.iter().find(|(_, ports)| ports.contains(&index)).map(|(list, _)| list)
    }

    /// Whether it has `allow_to` or a source list.
    pub fn has_lists(&self) -> bool {
        self.allow_to.is_some() || self.has_sources()
    }

    /// Whether it or one of its ports has a source list.
    pub fn has_sources(&self) -> bool {
        self.sources.is_some() || !self.port_sources.is_empty()
    }

    /// The keys by which it restricts its containers.
    pub fn restrictions(&self) -> Vec<&'static str> {
        let keys = [
            ("allow_from", self.allow_from.is_some()),
            ("allow_to", self.allow_to.is_some()),
            ("sources", self.has_sources()),
        ];
        keys.into_iter().filter_map(|(key, is_set)| is_set.then_some(key)).collect()
    }

    /// Those of its [`restrictions`](Self::restrictions) that `other` does not set.
    pub fn restrictions_missing_in(&self, other: &Self) -> Vec<&'static str> {
        let kept = other.restrictions();
        self.restrictions().into_iter().filter(|key| !kept.contains(key)).collect()
    }

    /// The name that is claimed in the cluster: `project_name`, or the name alone.
    pub fn full_name(&self) -> String {
        match &self.project {
            Some(project) => format!("{project}_{}", self.name),
            None => self.name.clone(),
        }
    }
}

impl Selector {
    /// Endpoints that claim to belong to the service with this name.
    pub fn service(name: impl Into<String>) -> Self {
        Self { service: Some(name.into()), ..Self::default() }
    }

    /// Endpoints with this name.
    pub fn name(name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..Self::default() }
    }

    /// Endpoints with all of these labels.
    pub fn labels(labels: BTreeMap<String, String>) -> Self {
        Self { labels, ..Self::default() }
    }
}

impl PublishedPort {
    /// One TCP port for the whole cluster, with every default.
    pub fn new(published: u16, target: u16) -> Self {
        Self {
            published,
            count: 1,
            target,
            protocol: Protocol::default(),
            mode: PublishMode::default(),
            host_ip: None,
            interface: None,
            source_ip: SourceIp::default(),
            nodes: BTreeSet::new(),
            name: None,
        }
    }

    /// The host ports. Empty for a count of zero, and truncated at 65535.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        let end = u32::from(self.published) + u32::from(self.count);
        (u32::from(self.published)..end).map_while(|port| u16::try_from(port).ok())
    }

    /// Whether the host ports include `port` for this `protocol`.
    pub fn has(&self, protocol: Protocol, port: u16) -> bool {
        self.protocol == protocol
            && port.checked_sub(self.published).is_some_and(|n| n < self.count)
    }

    /// Whether the two would conflict on one node: they overlap in port, protocol, address and
    /// interface.
    pub fn overlaps(&self, other: &Self) -> bool {
        let end = |p: &Self| u32::from(p.published) + u32::from(p.count);
        let ports = self.count.min(other.count) > 0
            && u32::from(self.published) < end(other)
            && u32::from(other.published) < end(self);
        let hosts = match (self.host_ip, other.host_ip) {
            (Some(a), Some(b)) => {
                a.is_ipv4() == b.is_ipv4() && (a == b || a.is_unspecified() || b.is_unspecified())
            }
            _ => true,
        };
        let links = self.interface.as_ref().zip(other.interface.as_ref());
        let links = links.is_none_or(|(a, b)| a == b);
        self.protocol == other.protocol && ports && hosts && links
    }

    /// Whether `self` publishes all host ports of `other`, on every address and interface of
    /// `other`, and forwards them to the same target ports. Modes and nodes are not compared.
    pub fn covers(&self, other: &Self) -> bool {
        let end = |p: &Self| u32::from(p.published) + u32::from(p.count);
        let shift = |p: &Self| i32::from(p.published) - i32::from(p.target);
        let ports = self.published <= other.published && end(other) <= end(self);
        let places = self.host_ip.is_none() || self.host_ip == other.host_ip;
        self.protocol == other.protocol
            && ports
            && shift(self) == shift(other)
            && places
            && self.interface.is_none()
    }

    /// Whether the two ports conflict regardless of where their backends run. Two host-mode ports
    /// might never be on the same node, so their conflicts are resolved per node.
    pub fn collides(&self, other: &Self) -> bool {
        let apart = !self.nodes.is_empty()
            && !other.nodes.is_empty()
            && self.nodes.is_disjoint(&other.nodes);
        let hosts = self.mode == PublishMode::Host && other.mode == PublishMode::Host;
        !apart && !hosts && self.overlaps(other)
    }

    /// Whether both use the same host ports, mode, address, interface and nodes. An update from one
    /// to the other keeps its claim.
    pub fn is_at(&self, other: &Self) -> bool {
        let place = |p: &Self| (p.protocol, p.published, p.count, p.mode, p.host_ip);
        place(self) == place(other)
            && (&self.interface, &self.nodes) == (&other.interface, &other.nodes)
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}

/// Formats as in Compose: `80/tcp`, `8000-8010/udp`.
impl fmt::Display for Exposed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        if self.last != self.first {
            write!(f, "-{}", self.last)?;
        }
        write!(f, "/{}", self.protocol)
    }
}

/// Formats as in Compose's short syntax, without the target: `127.0.0.1:8000-8010/tcp`.
impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.host_ip, &self.interface) {
            (Some(IpAddr::V6(ip)), _) => write!(f, "[{ip}]:")?,
            (Some(ip), _) => write!(f, "{ip}:")?,
            (None, Some(interface)) => write!(f, "{interface}:")?,
            (None, None) => {}
        }
        write!(f, "{}", self.published)?;
        if self.count > 1 {
            write!(f, "-{}", u32::from(self.published) + u32::from(self.count) - 1)?;
        }
        write!(f, "/{}", self.protocol)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host_ip: &str, published: u16, count: u16) -> PublishedPort {
        let host_ip = (!host_ip.is_empty()).then(|| host_ip.parse().expect("an address"));
        PublishedPort { count, host_ip, ..PublishedPort::new(published, 80) }
    }

    #[test]
    fn ports_overlap_where_one_socket_could_not_serve_both() {
        let overlap = |a: PublishedPort, b: PublishedPort| {
            assert_eq!(a.overlaps(&b), b.overlaps(&a));
            a.overlaps(&b)
        };
        assert!(overlap(at("", 80, 1), at("", 80, 1)));
        assert!(overlap(at("", 80, 10), at("", 89, 1)));
        assert!(!overlap(at("", 80, 10), at("", 90, 1)));
        assert!(!overlap(at("", 80, 0), at("", 80, 1)));
        assert!(!overlap(at("", 81, 0), at("", 80, 9)));
        assert!(overlap(at("", 80, 1), at("::1", 80, 1)));
        assert!(overlap(at("0.0.0.0", 80, 1), at("10.0.0.1", 80, 1)));
        assert!(!overlap(at("0.0.0.0", 80, 1), at("::", 80, 1)));
        assert!(!overlap(at("10.0.0.2", 80, 1), at("10.0.0.1", 80, 1)));
        let udp = PublishedPort { protocol: Protocol::Udp, ..at("", 80, 1) };
        assert!(!overlap(udp, at("", 80, 1)));
        let on = |link: &str| PublishedPort {
            interface: Some(link.into()),
            ..PublishedPort::new(80, 80)
        };
        assert!(!overlap(on("eth0"), on("eth1")));
        assert!(overlap(on("eth0"), at("10.0.0.1", 80, 1)));
    }

    #[test]
    fn ports_at_the_end_of_the_space_are_counted_right() {
        assert_eq!(at("", 65_535, 1).ports().collect::<Vec<_>>(), [65_535]);
        assert_eq!(at("", 65_534, u16::MAX).ports().count(), 2);
        assert_eq!(at("", 1, 0).ports().count(), 0);
        assert!(at("", 65_535, u16::MAX).overlaps(&at("", 65_535, 1)));
    }

    #[test]
    fn a_published_port_reads_as_in_compose() {
        assert_eq!(at("", 80, 1).to_string(), "80/tcp");
        assert_eq!(at("::1", 8000, 11).to_string(), "[::1]:8000-8010/tcp");
    }
}
