//! Computes a service's backends and their eligibility from the records. Reachability from this
//! node is not considered.

use std::collections::BTreeMap;
use std::fmt;

use types::spec::{HealthGate, Selector, ServiceSpec};
use types::{EndpointId, NetworkId, NodeId, ServiceId};

use crate::body::{Deployment, EndpointHealth, Health};

use super::{ClusterState, Endpoint, Node, Service, Tag};

/// An endpoint that a service selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backend<'a> {
    /// The endpoint; it serves on its own network.
    pub endpoint: &'a Endpoint,
    /// Its share of the flows, relative to the others'.
    pub weight: u16,
    /// Why no new flows go to it.
    pub ineligible: Option<Ineligibility<'a>>,
    /// Whether it is ineligible only because its health check has never passed. Clients inside the
    /// network use such backends while no backend is eligible.
    pub starting: bool,
}

/// Why a backend gets no new flows, according to the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ineligibility<'a> {
    /// The service does not allow its node.
    NodeNotAllowed,
    /// See [`ClusterState::is_replaced_by_up`].
    Replaced,
    /// Its node is drained.
    NodeDraining,
    /// It is about to leave, or was drained.
    Draining,
    /// Its weight is 0.
    NoWeight,
    /// The service's health check may not run on its node: see [`Service::may_check`].
    NotChecked,
    /// The service has a single replica, and this endpoint is not it.
    Second {
        /// The pinned node.
        pinned: &'a Node,
        /// The endpoint that gets all traffic instead, if there is one.
        first: Option<&'a Endpoint>,
    },
    /// The service has a single replica, which is an external backend.
    Outside,
    /// Its check has not passed yet.
    Starting,
    /// Its check fails, or it has lost its interface.
    Unhealthy {
        /// The output of the last probe.
        output: &'a str,
    },
}

impl ClusterState {
    /// The endpoints that a service selects, in order of id; none if it is unknown.
    pub fn backends(&self, service: ServiceId) -> Vec<Backend<'_>> {
        let service = self.services.get(&service);
        service.map_or_else(Vec::new, |service| self.backends_of(service))
    }

    /// The endpoints that `service` selects on its networks, in order of id.
    pub fn backends_of<'a>(&'a self, service: &Service) -> Vec<Backend<'a>> {
        let spec = &service.body.spec;
        let mut found = self.selected(spec, service.body.networks.keys().copied());
        if found.is_empty() {
            found = self.substitutes(service);
        }
        let backend = |endpoint: &'a Endpoint| {
            let weight = weight(spec, endpoint);
            let ineligible = self.ineligible(service, endpoint);
            let ineligible = ineligible.or((weight == 0).then_some(Ineligibility::NoWeight));
            let starting = match ineligible {
                Some(Ineligibility::Starting) => true,
                Some(Ineligibility::Unhealthy { .. }) => {
                    self.health.get(&endpoint.body.id).is_some_and(|known| known.never_passed)
                }
                _ => false,
            };
            Backend { endpoint, weight, ineligible, starting: starting && weight > 0 }
        };
        let mut backends: Vec<_> = found.into_iter().map(backend).collect();
        if self.is_limited_to_one_replica(service) {
            self.keep_one(service, &mut backends);
        }
        backends
    }

    /// Whether only the replica on the pinned node gets traffic. `apply` can pin a service that has
    /// standbys, which must still get its traffic. Standbys on removed nodes are ignored.
    pub fn is_limited_to_one_replica(&self, service: &Service) -> bool {
        let has_standbys = |deployment: &Deployment| {
            deployment.standbys().iter().any(|standby| self.nodes.contains_key(&standby.node))
        };
        service.body.spec.one_replica && !self.deployment_of(service).is_some_and(has_standbys)
    }

    /// Restricts a single-replica service to the oldest fit backend per network on its pinned node,
    /// and to the backends that share that one's volumes. Other nodes have different data, so they
    /// get no traffic even while the pinned node has no backend. If the service has an external
    /// backend, no endpoint is eligible.
    fn keep_one<'a>(&'a self, service: &Service, backends: &mut [Backend<'a>]) {
        if service.external().next().is_some() {
            for backend in backends {
                backend.ineligible.get_or_insert(Ineligibility::Outside);
                backend.starting = false;
            }
            return;
        }
        let Some(pinned) = self.pinned_node(service, backends) else { return };
        let mut first: BTreeMap<NetworkId, &'a Endpoint> = BTreeMap::new();
        for backend in backends.iter().filter(|b| b.is_fit() && b.endpoint.node == pinned.id) {
            let holder = first.entry(backend.endpoint.body.network).or_insert(backend.endpoint);
            if backend.endpoint.claimed < holder.claimed {
                *holder = backend.endpoint;
            }
        }
        for backend in backends {
            let first = first.get(&backend.endpoint.body.network).copied();
            let has_data = first.is_some_and(|first| {
                first.body.id == backend.endpoint.body.id
                    || self.share_volumes(first, backend.endpoint)
            });
            if !has_data {
                backend.ineligible.get_or_insert(Ineligibility::Second { pinned, first });
                backend.starting = false;
            }
        }
    }

    /// The node of a single-replica service: the pinned node if it is a member that the service
    /// allows, and otherwise the node of the oldest fit backend.
    pub fn pinned_node<'a>(
        &'a self,
        service: &Service,
        backends: &[Backend<'a>],
    ) -> Option<&'a Node> {
        let pinned = service.pin.as_ref().and_then(|pin| pin.node);
        let pinned = pinned.filter(|node| self.is_allowed(service, *node));
        let fit = backends.iter().filter(|backend| backend.is_fit());
        let first = || fit.map(|b| b.endpoint).min_by_key(|endpoint| endpoint.claimed);
        let pinned = pinned.filter(|node| self.nodes.contains_key(node));
        self.nodes.get(&pinned.or_else(|| first().map(|endpoint| endpoint.node))?)
    }

    /// The endpoints that a service of this specification would select on these networks, in order
    /// of id. One-off containers are omitted.
    pub fn selected<'a>(
        &'a self,
        spec: &ServiceSpec,
        networks: impl IntoIterator<Item = NetworkId>,
    ) -> Vec<&'a Endpoint> {
        let mut found: BTreeMap<EndpointId, &'a Endpoint> = BTreeMap::new();
        for network in networks {
            for tag in spec.select.iter().filter_map(|selector| candidates(selector, network)) {
                let endpoints = self.endpoints.with(tag);
                let selected = endpoints.filter(|e| !e.body.is_one_off() && selects(spec, e));
                found.extend(selected.map(|endpoint| (endpoint.body.id, endpoint)));
            }
        }
        found.into_values().collect()
    }

    /// Whether a service accepts backends on `node`.
    pub fn is_allowed(&self, service: &Service, node: NodeId) -> bool {
        let nodes = &service.body.nodes;
        if nodes.is_empty() {
            self.may_serve(node, service.body.requested_by)
        } else {
            nodes.contains(&node)
        }
    }

    fn ineligible<'a>(
        &'a self,
        service: &Service,
        endpoint: &'a Endpoint,
    ) -> Option<Ineligibility<'a>> {
        if !self.is_allowed(service, endpoint.node) {
            return Some(Ineligibility::NodeNotAllowed);
        }
        if self.is_replaced_by_up(endpoint) {
            return Some(Ineligibility::Replaced);
        }
        if self.drained.contains(&endpoint.node) {
            return Some(Ineligibility::NodeDraining);
        }
        let known = self.health.get(&endpoint.body.id);
        if known.is_some_and(|known| known.draining) {
            return Some(Ineligibility::Draining);
        }
        if known.is_some_and(EndpointHealth::has_lost_interface) {
            return Some(Ineligibility::Unhealthy { output: EndpointHealth::LOST_INTERFACE });
        }
        let gate = &service.body.spec.health;
        if matches!(gate, HealthGate::Check(_)) && !service.may_check(endpoint.node) {
            return Some(Ineligibility::NotChecked);
        }
        match (gate, known.map(|known| known.health)) {
            (HealthGate::Disabled, _) | (_, Some(Health::Healthy)) => None,
            (_, Some(Health::Unhealthy)) => {
                let output = known.map_or("", |known| &known.output);
                Some(Ineligibility::Unhealthy { output })
            }
            (HealthGate::Engine, None) => None,
            (HealthGate::Check(_), None) if service.served_unchecked(endpoint) => None,
            (_, Some(Health::Starting)) | (HealthGate::Check(_), None) => {
                Some(Ineligibility::Starting)
            }
        }
    }
}

impl Service {
    /// Whether `endpoint` is on one of the service's networks and fits a selector. Only such
    /// endpoints can be its backends.
    pub fn matches(&self, endpoint: &Endpoint) -> bool {
        self.body.networks.contains_key(&endpoint.body.network)
            && selects(&self.body.spec, endpoint)
    }
}

impl Backend<'_> {
    /// Whether it would get flows as the only backend, once its health check passes.
    pub fn is_fit(&self) -> bool {
        match self.ineligible {
            None => true,
            Some(why) => matches!(
                why,
                Ineligibility::Starting
                    | Ineligibility::Unhealthy { .. }
                    | Ineligibility::Second { .. }
            ),
        }
    }
}

impl fmt::Display for Ineligibility<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodeNotAllowed => f.write_str("its node is not among the service's allowed nodes"),
            Self::Replaced => f.write_str("`overlayd up` replaced it while its node was down"),
            Self::NodeDraining => f.write_str("its node is drained"),
            Self::Draining => f.write_str("it is drained"),
            Self::NoWeight => f.write_str("its weight is 0"),
            Self::NotChecked => f.write_str(
                "a worker created the service, so its health check runs on that worker's endpoints only: \
                 remove it with `overlayd service rm`, then run `overlayd apply` on a manager",
            ),
            Self::Second { pinned, first } => {
                let host = pinned.facts.as_ref().map(|facts| facts.name.clone());
                let host = host.unwrap_or_else(|| pinned.id.short());
                let Some(first) = first else {
                    return write!(f, "the service has one replica, which is pinned to {host}");
                };
                // Show the host too, because Compose reuses container names across hosts.
                let id = first.body.id.short();
                let name = first.body.name.as_deref().unwrap_or(&id);
                write!(f, "the service has one replica, which is {name} on {host}")
            }
            Self::Outside => f.write_str("the service has one replica, which is outside the cluster"),
            Self::Starting => f.write_str("its health check has not passed yet"),
            Self::Unhealthy { output: "" } => f.write_str("its health check is failing"),
            Self::Unhealthy { output: output @ EndpointHealth::LOST_INTERFACE } => f.write_str(output),
            Self::Unhealthy { output } => write!(f, "its health check is failing: {output}"),
        }
    }
}

/// A tag that every endpoint matching `selector` has. `None` for an empty selector, which matches
/// nothing.
fn candidates(selector: &Selector, network: NetworkId) -> Option<Tag<'_>> {
    let service = selector.service.as_deref().map(|service| Tag::Service(network, service));
    let name = selector.name.as_deref().map(|name| Tag::Name(network, name));
    let label = selector.labels.first_key_value();
    service.or(name).or(label.map(|(key, value)| Tag::Label(network, key, value)))
}

/// Whether any non-empty selector of `spec` matches `endpoint`.
pub(super) fn selects(spec: &ServiceSpec, endpoint: &Endpoint) -> bool {
    let mut given =
        spec.select.iter().filter(|selector| candidates(selector, endpoint.body.network).is_some());
    given.any(|selector| matches(selector, endpoint))
}

fn matches(selector: &Selector, endpoint: &Endpoint) -> bool {
    let body = &endpoint.body;
    let holds_name = || endpoint.conflict.is_none() && body.name == selector.name;
    (selector.service.is_none() || body.own_service() == selector.service.as_ref())
        && (selector.name.is_none() || holds_name())
        && selector.labels.iter().all(|(key, value)| body.label(key) == Some(value))
}

fn weight(spec: &ServiceSpec, endpoint: &Endpoint) -> u16 {
    let rule = spec.weights.iter().find(|rule| matches(&rule.backends, endpoint));
    rule.map_or(1, |rule| rule.weight)
}
