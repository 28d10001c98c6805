//! The typed service table: the frontends (VIPs and published ports) and backends of every service
//! on this host's networks.
//!
//! The table says where new connections from this host go, and why a backend gets none. It knows
//! nothing about nftables: the nftables rules and the DNS records of services are both derived from
//! it.
//!
//! The decision has two steps. [`Backend::ineligible`] judges one backend in isolation.
//! [`Service::backend_states`] then selects among the backends of one frontend, because the address
//! family, the publish mode and the other backends matter too.
//!
//! While no backend is eligible, VIPs and DNS fall back to the starting backends, because a health
//! check may depend on a setup container, on peers or on the service's own name. Published ports
//! never use starting backends.

pub(crate) mod affected;
mod build;
mod eligibility;
mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use gossip::{EndpointId, Family, NetworkId, NodeId, ServiceId};

pub(crate) use build::ServiceCache;
pub use eligibility::{Ineligible, is_starting};
pub use loadbalancer::{Affinity, EndpointMode, Node, PortMapping, PublishMode};
pub(crate) use records::add_records;
pub use records::names_of;

/// The services of this host's networks, as seen from this host.
///
/// An entry that did not change shares its `Arc` with the previous table, so readers can find
/// changes with `Arc::ptr_eq`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceTable {
    /// The services on each network. A network without services has no entry.
    pub services: BTreeMap<NetworkId, BTreeMap<ServiceId, Arc<Service>>>,
    /// Local endpoints that publish ports themselves. Each is a service without a VIP whose only
    /// backend is the endpoint.
    ///
    /// Other nodes and the sandbox rules ignore these, because endpoints are more numerous and
    /// change more often than services.
    pub endpoints: BTreeMap<NetworkId, BTreeMap<EndpointId, Arc<Service>>>,
    /// The ports that any node publishes through each network with a local endpoint, in order of
    /// claim. Local sandboxes connect straight to the backends of these ports, bypassing the node
    /// that they addressed.
    pub cluster_ports: BTreeMap<NetworkId, Vec<(ServiceId, PortMapping)>>,
    /// The node addresses at which `cluster_ports` are published. Empty if there are no such ports.
    pub nodes: Vec<Node>,
}

/// One service on one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The id of the service or endpoint, as text. It seeds the slot assignment, so it is the same
    /// on every node.
    pub key: String,
    /// The VIPs that the service validly holds, or DNS round robin.
    pub mode: EndpointMode,
    /// The ports that this host publishes for the service through this network.
    pub ports: Vec<PortMapping>,
    /// Session affinity.
    pub affinity: Affinity,
    /// The base number of buckets, if clients are assigned to backends by consistent hashing.
    pub consistent_buckets: Option<u32>,
    /// Whether backends on this host are preferred while any is eligible.
    pub local_first: bool,
    /// All backends, eligible or not, by endpoint id or external address as text. The key is hashed
    /// to assign slots.
    pub backends: BTreeMap<String, Backend>,
}

/// An address or port that clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frontend<'a> {
    /// A virtual IP, for all protocols and ports.
    Vip(IpAddr),
    /// A port published on this host, in one address family.
    Port(&'a PortMapping, Family),
}

/// An endpoint or external address behind a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    /// The endpoint and its node. `None` for a backend outside the cluster.
    pub endpoint: Option<(EndpointId, NodeId)>,
    /// The IPv4 address.
    pub v4: Option<Ipv4Addr>,
    /// The IPv6 address.
    pub v6: Option<Ipv6Addr>,
    /// The weight, relative to the other backends.
    pub weight: u16,
    /// Whether the backend runs on this host.
    pub local: bool,
    /// Why the backend should get no new connections, whatever the frontend. `None` if it is
    /// eligible.
    pub ineligible: Option<Ineligible>,
    /// Whether it is ineligible only because its health check has never passed.
    pub starting: bool,
}

/// Whether a backend gets new connections through one frontend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendState {
    /// It gets new connections.
    Active,
    /// The backend gets new connections only because no backend is eligible. This applies to a
    /// starting backend behind a VIP. It also applies when all backends are unreachable, because
    /// the fault is then more likely in this host or in the probe.
    LastResort(Ineligible),
    /// It gets no new connections, for a reason that does not depend on the frontend.
    Ineligible(Ineligible),
    /// It gets no new connections, because it has no address in the frontend's family.
    WrongFamily,
    /// It gets no new connections, because the port is published in host mode and the backend runs
    /// on another node.
    OtherNode,
    /// It gets no new connections, because the service has `local_first` and a local backend is
    /// eligible.
    LocalPreferred,
}

impl Service {
    /// The VIPs, then the ports published on this host.
    ///
    /// A port appears once for each family that it is published in. It accepts traffic only while
    /// [`PortMapping::held`] is true.
    pub fn frontends(&self) -> impl Iterator<Item = Frontend<'_>> {
        let vips = match &self.mode {
            EndpointMode::Vip(vips) => vips.as_slice(),
            EndpointMode::DnsRoundRobin => &[],
        };
        let ports = self.ports.iter().flat_map(|port| {
            let families = [Family::V4, Family::V6].into_iter();
            families
                .filter(|family| port.host_ip.is_none_or(|ip| family_of(ip) == *family))
                .map(move |family| Frontend::Port(port, family))
        });
        vips.iter().copied().map(Frontend::Vip).chain(ports)
    }

    /// The state of every backend for one frontend, by the keys of [`Service::backends`].
    pub fn backend_states(&self, frontend: Frontend<'_>) -> BTreeMap<&str, BackendState> {
        let with_starting = matches!(frontend, Frontend::Vip(_)) && self.uses_starting();
        let selected = self.select(with_starting, |backend| frontend.excludes(backend).is_none());
        let selected: BTreeSet<&str> = selected.into_iter().map(|(key, _)| key).collect();
        let state = |key: &str, backend: &Backend| match backend.ineligible {
            None if selected.contains(key) => BackendState::Active,
            Some(reason) if selected.contains(key) => BackendState::LastResort(reason),
            Some(reason) => BackendState::Ineligible(reason),
            None => frontend.excludes(backend).unwrap_or(BackendState::LocalPreferred),
        };
        self.backends.iter().map(|(key, backend)| (key.as_str(), state(key, backend))).collect()
    }

    /// The backends that get new connections from inside the network, in any address family. DNS
    /// returns these.
    pub fn selected(&self) -> Vec<(&str, &Backend)> {
        self.select(self.uses_starting(), |_| true)
    }

    /// Whether clients inside the network are sent to the starting backends, because no backend is
    /// eligible.
    pub(crate) fn uses_starting(&self) -> bool {
        self.backends.values().all(|backend| backend.ineligible.is_some())
            && self.backends.values().any(|backend| backend.starting)
    }

    fn select(
        &self,
        with_starting: bool,
        filter: impl Fn(&Backend) -> bool,
    ) -> Vec<(&str, &Backend)> {
        let backends = self.backends.iter().filter(|(_, backend)| filter(backend));
        let candidates = backends.filter_map(|(key, backend)| {
            Some(((key.as_str(), backend), backend.candidate_with(with_starting)?))
        });
        loadbalancer::select(candidates, self.local_first).into_iter().map(|(of, _)| of).collect()
    }
}

impl Frontend<'_> {
    /// The address family.
    pub fn family(self) -> Family {
        match self {
            Self::Vip(address) => family_of(address),
            Self::Port(_, family) => family,
        }
    }

    /// The state of a backend that this frontend can never use.
    fn excludes(self, backend: &Backend) -> Option<BackendState> {
        if !backend.addresses().any(|address| family_of(address) == self.family()) {
            return Some(BackendState::WrongFamily);
        }
        let host_mode = matches!(self, Self::Port(port, _) if port.mode == PublishMode::Host);
        (host_mode && !backend.local).then_some(BackendState::OtherNode)
    }
}

impl Backend {
    /// The backend's addresses, IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.v4.map(IpAddr::from).into_iter().chain(self.v6.map(IpAddr::from))
    }

    /// The backend as input for selection. `None` if it must not influence the service at all, not
    /// even its number of slots.
    pub(crate) fn candidate(&self) -> Option<loadbalancer::Backend> {
        let (mut healthy, mut reachable, mut draining) = (true, true, false);
        match self.ineligible {
            None => {}
            Some(
                Ineligible::NodeNotAllowed | Ineligible::Replaced | Ineligible::InvalidAddress(_),
            ) => return None,
            Some(Ineligible::Draining | Ineligible::NodeDraining) => draining = true,
            Some(Ineligible::Unreachable | Ineligible::Exited) => reachable = false,
            Some(
                Ineligible::NoWeight
                | Ineligible::CheckNotAllowed
                | Ineligible::SecondReplica { .. }
                | Ineligible::ExternalReplica
                | Ineligible::Starting
                | Ineligible::Unhealthy,
            ) => healthy = false,
        }
        let Self { v4, v6, weight, local, .. } = *self;
        Some(loadbalancer::Backend { v4, v6, weight, local, healthy, reachable, draining })
    }

    /// As [`candidate`](Self::candidate). With `starting`, a starting backend is selected like a
    /// healthy one.
    pub(crate) fn candidate_with(&self, starting: bool) -> Option<loadbalancer::Backend> {
        let mut candidate = self.candidate()?;
        candidate.healthy |= starting && self.starting;
        Some(candidate)
    }
}

impl BackendState {
    /// Whether the backend gets new connections.
    pub fn gets_connections(self) -> bool {
        matches!(self, Self::Active | Self::LastResort(_))
    }
}

fn family_of(address: IpAddr) -> Family {
    if address.is_ipv4() { Family::V4 } else { Family::V6 }
}
