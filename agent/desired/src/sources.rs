//! Evaluates source lists: which published ports are restricted, and which clients may use each.
//!
//! The lists of a port's service and of its policies add up. A port that a service's container
//! publishes itself gets the service's list too, because one Compose entry produces both ports.

mod enforcement;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::OnceLock;

use gossip::service::{Exposed, Ineligibility, Service};
use gossip::{ClusterState, Endpoint, EndpointId, NetworkId, Party, PolicyBody, PolicyId, Tag};
use ipnet::IpNet;
use types::ServiceId;
use types::spec::SourceList;

pub(crate) use enforcement::SourceRules;
pub use loadbalancer::sources::{DENIED, DENIED_SIZE};

use crate::allow_to::ListOrigin;
use crate::local::Places;
use crate::ports::{NodePort, Publisher};
use crate::rules;

/// The source lists of a cluster.
#[derive(Debug)]
pub struct SourceLists<'a> {
    state: &'a ClusterState,
    /// The services that have a list.
    services: Vec<&'a Service>,
    /// The endpoints of those among `services` that are retained restrictions.
    retained: BTreeMap<ServiceId, BTreeSet<EndpointId>>,
    policies: Vec<SourcePolicy<'a>>,
}

#[derive(Debug)]
struct SourcePolicy<'a> {
    id: PolicyId,
    body: &'a PolicyBody,
    list: &'a SourceList,
    /// Computed on first use, because it reads all endpoints of the network.
    targets: OnceLock<BTreeSet<EndpointId>>,
}

/// The lists that restrict one published port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restriction<'a> {
    /// The lists. There is at least one.
    pub lists: BTreeMap<ListOrigin, &'a SourceList>,
    /// The publisher's networks, whose containers are not restricted.
    pub networks: BTreeSet<NetworkId>,
}

/// The services and policies that apply to one publisher, whatever the port.
#[derive(Default)]
struct PublisherLists<'l, 'a> {
    networks: BTreeSet<NetworkId>,
    services: Vec<&'a Service>,
    policies: Vec<&'l SourcePolicy<'a>>,
}

impl<'a> SourceLists<'a> {
    /// The lists of all networks.
    pub fn new(state: &'a ClusterState) -> Self {
        let services = state.services.values().chain(state.retained.values());
        let services: Vec<_> = services.filter(|service| service.body.spec.has_sources()).collect();
        let retained = services.iter().filter(|service| service.body.is_retained).map(|retained| {
            let endpoints = state.retained_endpoints(retained).into_iter();
            (retained.id, endpoints.map(|endpoint| endpoint.body.id).collect())
        });
        let policies = state.policies.iter().filter_map(|(id, body)| {
            let list = body.sources.as_ref().filter(|_| body.holds)?;
            Some(SourcePolicy { id: *id, body, list, targets: OnceLock::new() })
        });
        Self { state, retained: retained.collect(), services, policies: policies.collect() }
    }

    /// The restriction of one published `number` of `port`; `None` if it is open to all clients.
    /// `places` finds the other networks of a local container that publishes the port itself. For
    /// any other container, they are inferred from its node and name.
    pub fn restriction(
        &self,
        port: &NodePort<'_>,
        number: u16,
        places: &Places,
    ) -> Option<Restriction<'a>> {
        let own = self.of_publisher(port.publisher, places);
        let lists = own.of_port(port, number);
        (!lists.is_empty()).then_some(Restriction { lists, networks: own.networks })
    }

    fn of_publisher(&self, publisher: Publisher, places: &Places) -> PublisherLists<'_, 'a> {
        match publisher {
            Publisher::Service(id) => self
                .state
                .services
                .get(&id)
                .map(|service| self.of_service(service))
                .unwrap_or_default(),
            Publisher::Endpoint(id) => self.of_container(&self.container(id, places)),
        }
    }

    /// All endpoints of the container that has the endpoint `id`.
    fn container(&self, id: EndpointId, places: &Places) -> Vec<&'a Endpoint> {
        let endpoints = &self.state.endpoints;
        if let Some(place) = places.get(&id) {
            return places.inside(&place.sandbox).filter_map(|(id, _)| endpoints.get(id)).collect();
        }
        let Some(own) = endpoints.get(&id) else { return Vec::new() };
        let Some(name) = &own.body.name else { return vec![own] };
        let named = self.state.networks.keys().flat_map(|on| endpoints.with(Tag::Name(*on, name)));
        named
            .filter(|endpoint| endpoint.node == own.node && endpoint.body.name == own.body.name)
            .collect()
    }

    fn of_service(&self, service: &'a Service) -> PublisherLists<'_, 'a> {
        let backends = OnceLock::new();
        let applies = |policy: &&SourcePolicy<'_>| {
            if !service.body.networks.contains_key(&policy.body.network) {
                return false;
            }
            // A service is restricted before its first backend, and after it has lost its name.
            let is_named = match &policy.body.to {
                Party::Everyone => true,
                Party::Named(name) => service.body.names_on(policy.body.network).contains(name),
                Party::Labelled(..) => false,
            };
            is_named
                || backends.get_or_init(|| self.state.backends_of(service)).iter().any(|backend| {
                    backend.ineligible != Some(Ineligibility::NodeNotAllowed)
                        && policy.targets(self.state, backend.endpoint)
                })
        };
        PublisherLists {
            networks: service.body.networks.keys().copied().collect(),
            services: vec![service],
            policies: self.policies.iter().filter(applies).collect(),
        }
    }

    fn of_container(&self, endpoints: &[&Endpoint]) -> PublisherLists<'_, 'a> {
        // A worker's service must not close the ports of another node's containers.
        let selects = |service: &&Service| {
            let left = self.retained.get(&service.id);
            endpoints.iter().any(|endpoint| {
                service.matches(endpoint)
                    && service.may_check(endpoint.node)
                    && left.is_none_or(|left| left.contains(&endpoint.body.id))
            })
        };
        let applies = |policy: &&SourcePolicy<'_>| {
            endpoints.iter().any(|endpoint| policy.targets(self.state, endpoint))
        };
        PublisherLists {
            networks: endpoints.iter().map(|endpoint| endpoint.body.network).collect(),
            services: self.services.iter().copied().filter(selects).collect(),
            policies: self.policies.iter().filter(applies).collect(),
        }
    }

    /// Whether a service or a policy on this network has a list.
    fn exist_on(&self, network: &NetworkId) -> bool {
        self.services.iter().any(|service| service.body.networks.contains_key(network))
            || self.policies.iter().any(|policy| policy.body.network == *network)
    }
}

impl SourcePolicy<'_> {
    fn targets(&self, state: &ClusterState, endpoint: &Endpoint) -> bool {
        let find = || {
            let network = state.networks.get(&self.body.network);
            network
                .map(|network| rules::targeted(state, network, &self.body.to))
                .unwrap_or_default()
        };
        endpoint.body.network == self.body.network
            && self.targets.get_or_init(find).contains(&endpoint.body.id)
    }
}

impl<'a> PublisherLists<'_, 'a> {
    fn of_port(&self, on: &NodePort<'_>, number: u16) -> BTreeMap<ListOrigin, &'a SourceList> {
        let of_services = |by_manager: bool| {
            let services =
                self.services.iter().filter(move |service| service.by_manager == by_manager);
            let services = services.filter(move |service| !self.is_overruled(service, on, number));
            services.filter_map(move |&service| {
                Some((ListOrigin::Service(service.id), list_in(service, on, number)?))
            })
        };
        let covers = |ports: &Exposed| {
            ports.protocol == on.port.protocol && (ports.first..=ports.last).contains(&number)
        };
        let of_policies = (self.policies.iter())
            .filter(|policy| policy.body.ports.is_empty() || policy.body.ports.iter().any(covers))
            .map(|policy| (ListOrigin::Policy(policy.id), policy.list));
        let trusted: BTreeMap<_, _> = of_services(true).chain(of_policies).collect();
        // A worker's list must not widen a manager's.
        if trusted.is_empty() { of_services(false).collect() } else { trusted }
    }

    /// Whether another record of the same service decides about a container's port. The lists of a
    /// definition and of its retained restrictions do not add up: the entry that matches the port
    /// most closely decides.
    fn is_overruled(&self, service: &Service, on: &NodePort<'_>, number: u16) -> bool {
        self.services.iter().any(|other| {
            let is_preferred = match (service.body.is_retained, other.body.is_retained) {
                (_, true) => other.keeps_sources(service, on.port, number),
                (true, false) => !service.keeps_sources(other, on.port, number),
                (false, false) => false,
            };
            is_preferred && other.by_manager == service.by_manager && other.name() == service.name()
        })
    }
}

/// A service's list for a port that it or one of its containers publishes.
fn list_in<'a>(service: &'a Service, on: &NodePort<'_>, number: u16) -> Option<&'a SourceList> {
    let port = on.port;
    if let Publisher::Service(_) = on.publisher {
        let spec = &service.body.spec;
        return spec.sources_of(spec.ports.iter().position(|own| own == port)?);
    }
    service.sources_for(port, number)
}

impl Restriction<'_> {
    /// The list and the range that allow a client.
    pub fn allowing(&self, client: IpAddr) -> Option<(ListOrigin, IpNet)> {
        self.lists.iter().find_map(|(origin, list)| {
            Some((*origin, *list.ranges().iter().find(|range| range.contains(&client))?))
        })
    }
}
