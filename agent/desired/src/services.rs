//! The typed service table: the frontends (VIPs and published ports) and backends of every service
//! on this host's networks.
//!
//! The table says where new connections from this host go, and why a backend gets none. It knows
//! nothing about nftables: the nftables rules and the DNS records of services are both derived from
//! it.
//!
//! The decision has two steps. [`Backend::ineligible`] judges one backend in isolation.
//! [`loadbalancer::select`] then selects among the backends of one frontend, because the address
//! family, the publish mode and the other backends matter too.
//!
//! While no backend is eligible, VIPs and DNS fall back to the starting backends, because a health
//! check may depend on a setup container, on peers or on the service's own name. Published ports
//! never use starting backends.

pub(crate) mod affected;
mod build;
mod eligibility;
#[cfg(test)]
pub(crate) mod frontends;
mod records;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use gossip::{EndpointId, NetworkId, NodeId, ServiceId};

pub(crate) use build::ServiceCache;
pub use eligibility::{Ineligible, is_starting};
pub use loadbalancer::{Affinity, EndpointMode, Node, PortMapping, PublishMode};
pub(crate) use records::add_records;
pub use records::{is_hostname, names_of, tasks_name};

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
    /// Whether the service has `prefer_same`, and the backend's node has this host's value.
    pub same_site: bool,
    /// Why the backend should get no new connections, whatever the frontend. `None` if it is
    /// eligible.
    pub ineligible: Option<Ineligible>,
    /// Whether it is ineligible only because its health check has never passed.
    pub starting: bool,
}

impl Service {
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

impl Backend {
    /// The backend's addresses, IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.v4.map(IpAddr::from).into_iter().chain(self.v6.map(IpAddr::from))
    }

    /// The backend as input for selection. `None` if it must not influence the service at all, not
    /// even its number of slots.
    pub(crate) fn candidate(&self) -> Option<loadbalancer::Backend> {
        let mut healthy = true;
        let mut reachable = true;
        let mut draining = false;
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
        let Self { v4, v6, weight, local, same_site, .. } = *self;
        Some(loadbalancer::Backend {
            v4,
            v6,
            weight,
            local,
            same_site,
            healthy,
            reachable,
            draining,
        })
    }

    /// As [`candidate`](Self::candidate). With `starting`, a starting backend is selected like a
    /// healthy one.
    pub(crate) fn candidate_with(&self, starting: bool) -> Option<loadbalancer::Backend> {
        let mut candidate = self.candidate()?;
        candidate.healthy |= starting && self.starting;
        Some(candidate)
    }
}
