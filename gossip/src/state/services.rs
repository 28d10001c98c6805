//! Services in the cluster state, with their claims and the ports that they publish on each node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use types::spec::{External, HealthGate, PublishMode, PublishedPort, ServiceSpec};
use types::{EndpointId, NetworkId, NodeId, ServiceId};

use crate::body::{Claim, EndpointHealth, PinnedNode, PriorClaims, ServiceBody, ServiceNetwork};

use super::{ClusterState, Endpoint};

/// A service that is not removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Its id.
    pub id: ServiceId,
    /// The winning record.
    pub body: ServiceBody,
    /// The node that wrote that record.
    pub written_by: NodeId,
    /// Whether a manager requested it, even one that has since been removed or demoted.
    pub by_manager: bool,
    /// The winning record of its pinned node, for a single-replica service.
    pub pin: Option<PinnedNode>,
    /// When its full name was claimed.
    pub claimed: Claim,
    /// When it got its health check, if it has one.
    pub checked: Claim,
    /// The other service that holds its full name, if any. This service then stays usable by its
    /// id.
    pub conflict: Option<ServiceId>,
    /// The claim to its name on each of its networks.
    pub names: BTreeMap<NetworkId, ClaimStatus>,
    /// The networks on which another project's service holds its name. Stacks share a proxy's
    /// network, so with discovery or in a Swarm stack that is no conflict: the service has its full
    /// name there.
    pub shares_name_on: BTreeSet<NetworkId>,
    /// The claim to each published port, in the order of the specification.
    pub ports: Vec<ClaimStatus>,
    /// The claims to its virtual IPs in valid records. An address is assigned only if its owner
    /// made one of these claims.
    pub vips: Vec<VipClaim>,
    /// The managers whose different, concurrent updates lost to the winning record.
    pub overruled: BTreeSet<NodeId>,
    /// The timestamp and origin of each of its records.
    pub records: Vec<Claim>,
}

/// A claim, and the holder that it conflicts with, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimStatus {
    /// The timestamp and origin of the claim.
    pub at: Claim,
    /// The other service that holds the claimed name or port, if any.
    pub conflict: Option<ServiceId>,
}

/// A manager's assignment of a virtual IP to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VipClaim {
    /// The network.
    pub network: NetworkId,
    /// The address.
    pub address: IpAddr,
    /// The timestamp and origin of the claim.
    pub at: Claim,
}

/// A published port on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortOnNode<'a> {
    /// The service.
    pub service: &'a Service,
    /// The port.
    pub port: &'a PublishedPort,
    /// The other service that holds the port on this node, if any.
    pub conflict: Option<ServiceId>,
}

/// A name or port that several services may claim.
#[derive(Clone, Copy, Debug)]
pub enum ClaimSubject<'a> {
    /// Its full name.
    Name,
    /// Its name on a network.
    NameOn(NetworkId),
    /// A port.
    Port(&'a PublishedPort),
}

impl ClaimSubject<'_> {
    /// Describes the subject, for a conflict message.
    pub fn shown(self, state: &ClusterState) -> String {
        match self {
            Self::Name => "its name".into(),
            Self::NameOn(network) => {
                let known = state.networks.get(&network).map(|n| n.settings.name.clone());
                format!("its name on network {}", known.unwrap_or_else(|| network.short()))
            }
            Self::Port(port) => format!("its port {port}"),
        }
    }
}

impl Service {
    /// Whether its health check may run on the endpoints of `node`. The service's requester must be
    /// a manager or that node.
    pub fn may_check(&self, node: NodeId) -> bool {
        self.by_manager || self.body.requested_by == node
    }

    /// Its external backends. Only managers may set them.
    pub fn external(&self) -> impl Iterator<Item = &External> {
        let external = self.body.spec.external.iter().take(External::MAX);
        external.filter(|_| self.by_manager)
    }

    /// Whether both the service and `endpoint` predate the health check. Such a backend stays
    /// eligible until the check has a result.
    pub fn served_unchecked(&self, endpoint: &Endpoint) -> bool {
        self.claimed < self.checked && endpoint.claimed < self.checked
    }

    /// The next revision of this service, with a new specification and networks. Existing claims
    /// keep their timestamps.
    pub fn next(
        &self,
        spec: ServiceSpec,
        networks: BTreeMap<NetworkId, ServiceNetwork>,
    ) -> ServiceBody {
        let same_name = spec.name == self.body.spec.name;
        let kept = |network: &&NetworkId| same_name && networks.contains_key(network);
        let port = |port: &PublishedPort| {
            let mut before = self.body.spec.ports.iter().zip(&self.ports);
            before.find(|(old, _)| old.is_at(port)).map(|(_, claimed)| claimed.at)
        };
        let since = PriorClaims {
            name: (spec.full_name() == self.body.spec.full_name()).then_some(self.claimed),
            networks: self
                .names
                .keys()
                .filter(kept)
                .map(|network| (*network, self.names[network].at))
                .collect(),
            ports: spec.ports.iter().map(port).collect(),
            knew: Some(self.records.clone()),
            checked: matches!(self.body.spec.health, HealthGate::Check(_)).then_some(self.checked),
        };
        let revision = self.body.revision + 1;
        ServiceBody { revision, spec, networks, since, ..self.body.clone() }
    }

    /// The claims that this service has lost, each with the service that holds it.
    pub fn conflicts(&self) -> impl Iterator<Item = (ClaimSubject<'_>, ServiceId)> {
        let name = self.conflict.map(|holder| (ClaimSubject::Name, holder));
        let on = self.names.iter().filter(|(network, _)| !self.shares_name_on.contains(network));
        let on = on.filter_map(|(network, claimed)| {
            claimed.conflict.map(|holder| (ClaimSubject::NameOn(*network), holder))
        });
        let ports = self.body.spec.ports.iter().zip(&self.ports);
        let ports = ports.filter_map(|(port, claimed)| {
            claimed.conflict.map(|holder| (ClaimSubject::Port(port), holder))
        });
        name.into_iter().chain(on).chain(ports)
    }

    /// The display name: the full name, or the id if another service holds that name.
    pub fn name(&self) -> String {
        match self.conflict {
            None => self.body.spec.full_name(),
            Some(_) => self.id.to_string(),
        }
    }
}

impl ClusterState {
    /// Finds services, ignoring case. Tries the full id, the full name, the name, and then an id
    /// prefix of at least four characters.
    pub fn find_services(&self, text: &str) -> Vec<&Service> {
        if let Some(service) =
            super::whole_id::<ServiceId>(text).and_then(|id| self.services.get(&id))
        {
            return vec![service];
        }
        let mut found = self.services_named(text);
        if found.is_empty() {
            found.extend(self.services.values().filter(|s| super::abbreviates(text, &s.id)));
        }
        found
    }

    /// The services with this full name, or else with this name, ignoring case.
    pub fn services_named(&self, text: &str) -> Vec<&Service> {
        let text = text.to_ascii_lowercase();
        let all = || self.services.values();
        let full = |s: &&Service| s.conflict.is_none() && s.body.spec.full_name() == text;
        let mut found: Vec<_> = all().filter(full).collect();
        if found.is_empty() {
            found = all().filter(|s| s.conflict.is_none() && s.body.spec.name == text).collect();
        }
        found
    }

    /// Whether an endpoint gets no new flows, because it is about to leave or was asked to take
    /// none.
    pub fn is_draining(&self, endpoint: EndpointId) -> bool {
        self.health.get(&endpoint).is_some_and(|known| known.draining)
    }

    /// Whether an endpoint's node reports that its interface is missing or down.
    pub fn has_lost_interface(&self, endpoint: EndpointId) -> bool {
        self.health.get(&endpoint).is_some_and(EndpointHealth::has_lost_interface)
    }

    /// Names a service or its retained restrictions, as the origin of a rule.
    pub fn describe_service(&self, id: &ServiceId) -> Option<String> {
        let service = self.services.get(id).or_else(|| self.retained.get(id))?;
        let mark = if service.body.is_retained { " (retained)" } else { "" };
        Some(format!("service {}{mark}", service.name()))
    }

    /// The services on one network.
    pub fn services_on(&self, network: NetworkId) -> impl Iterator<Item = &Service> {
        self.services.values().filter(move |s| s.body.networks.contains_key(&network))
    }

    /// The ports to publish on `node`, including conflicted ones, in order of claim.
    pub fn published_on<'a>(&'a self, node: NodeId) -> Vec<PortOnNode<'a>> {
        let mut wanted: Vec<(Claim, PortOnNode<'a>)> = Vec::new();
        for service in self.services.values() {
            let ports = service.body.spec.ports.iter().zip(&service.ports);
            let has_backend = std::cell::OnceCell::new();
            let here = |port: &PublishedPort| match port.mode {
                PublishMode::Ingress => true,
                PublishMode::Host => *has_backend.get_or_init(|| {
                    allows(&service.body.nodes, node)
                        && self.backends_of(service).iter().any(|b| b.endpoint.node == node)
                }),
            };
            let on_node = |(port, claimed): (&'a PublishedPort, &ClaimStatus)| {
                (claimed.at, PortOnNode { service, port, conflict: claimed.conflict })
            };
            wanted.extend(
                ports.filter(|(port, _)| allows(&port.nodes, node) && here(port)).map(on_node),
            );
        }
        wanted.sort_by_key(|(at, on)| (*at, on.service.id));
        let mut ports: Vec<PortOnNode<'a>> = Vec::new();
        for (_, mut on) in wanted {
            // Host-mode ports conflict only on a node where both services have backends.
            if on.conflict.is_none() && on.port.mode == PublishMode::Host {
                let holder = ports.iter().find(|held| {
                    held.conflict.is_none()
                        && held.service.id != on.service.id
                        && held.port.mode == PublishMode::Host
                        && held.port.overlaps(on.port)
                });
                on.conflict = holder.map(|held| held.service.id);
            }
            ports.push(on);
        }
        ports
    }
}

fn allows(nodes: &BTreeSet<NodeId>, node: NodeId) -> bool {
    nodes.is_empty() || nodes.contains(&node)
}
