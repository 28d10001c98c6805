//! Finds the containers that a diagnosis is about, and the one that it probes from.

use std::collections::BTreeMap;

use api::compose;
use api::error::Failure;
use codes::ErrorCode;
use desired::Unreachable;
use gossip::service::{Backend, Ineligibility, Service};
use gossip::{ClusterState, Endpoint, EndpointBody, NetworkId, NodeId, ServiceId};
use requests::{containers, endpoints, names};

use super::facts::SourceFacts;
use super::finding::untrusted;

/// The client of a connection.
#[derive(Debug)]
pub(super) struct Client<'a> {
    state: &'a ClusterState,
    /// The name that the request has for it.
    pub(super) text: &'a str,
    /// The service that this name means.
    pub(super) service: Option<&'a Service>,
    /// The endpoints of all containers that this name means, with the best to probe from first.
    candidates: Vec<&'a Endpoint>,
    /// The endpoint in whose sandbox the probes run.
    pub(super) endpoint: &'a Endpoint,
    /// All endpoints of that sandbox. Until the client's host has listed them, this field holds the
    /// endpoints of the same name on that host.
    pub(super) endpoints: Vec<&'a Endpoint>,
}

impl<'a> Client<'a> {
    /// Finds an endpoint by name, the backends of a service, or endpoints by replica name or alias.
    /// Endpoints on the node `this` are preferred.
    ///
    /// # Errors
    /// Nothing matches, or the name is ambiguous.
    pub(super) fn find(
        state: &'a ClusterState,
        this: NodeId,
        text: &'a str,
    ) -> Result<Self, Failure> {
        let has_alias = |endpoint: &&Endpoint| {
            endpoint.body.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(text))
        };
        let mut group = names::replicas_named(state, text);
        if group.is_empty() {
            group.extend(state.endpoints.values().filter(has_alias));
        }
        let services = state.services_named(text);
        let is_service_id =
            text.parse::<ServiceId>().is_ok_and(|id| state.services.contains_key(&id));
        let is_service = is_service_id || !services.is_empty();
        let mut named = endpoints::matching(state, this, text);
        if is_service || !group.is_empty() {
            named.retain(|endpoint| !endpoints::is_abbreviated(state, endpoint, text));
        }
        // A container that is named after its service stands for that service.
        let is_replica =
            |endpoint: &&Endpoint| matches!(services[..], [service] if service.matches(endpoint));
        if is_service_id || named.iter().all(is_replica) {
            named.clear();
        }
        if let Some(endpoint) = named.first().copied() {
            if named.iter().any(|other| other.node != endpoint.node) {
                return Err(endpoints::ambiguous(state, &named, text));
            }
            let candidates = vec![endpoint];
            return Ok(Self { state, text, service: None, candidates, endpoint, endpoints: named });
        }
        if (!group.is_empty() && !is_service) || state.find_services(text).is_empty() {
            group.sort_by_key(|endpoint| endpoint.node != this);
            let missing = format!("no endpoint, container or service is named {text}");
            return Self::among(state, text, None, group).ok_or_else(|| unknown(missing));
        }
        let service = names::find_service(state, text)?;
        let mut backends = replicas_of(state, service);
        backends
            .sort_by_key(|backend| (backend.endpoint.node != this, backend.ineligible.is_some()));
        let candidates = backends.into_iter().map(|backend| backend.endpoint).collect();
        let missing = format!("service {} has no backend to probe from", service.name());
        Self::among(state, text, Some(service), candidates).ok_or_else(|| unknown(missing))
    }

    fn among(
        state: &'a ClusterState,
        text: &'a str,
        service: Option<&'a Service>,
        candidates: Vec<&'a Endpoint>,
    ) -> Option<Self> {
        let endpoint = *candidates.first()?;
        let endpoints = siblings(state, endpoint);
        Some(Self { state, text, service, candidates, endpoint, endpoints })
    }

    /// Chooses the container that can best probe `servers`. It should be on a host that `this` can
    /// ask, share a network with them, and not be the only server itself.
    pub(super) fn toward(
        mut self,
        servers: &[&Endpoint],
        this: NodeId,
        unreachable: &Unreachable,
    ) -> Self {
        let rank = |endpoint: &&&Endpoint| {
            let node = endpoint.node;
            let key = containers::key(endpoint);
            (
                node != this && !self.state.is_manager(this),
                unreachable.nodes.contains(&node) || unreachable.agents.contains(&node),
                servers.iter().all(|server| server.body.network != endpoint.body.network),
                servers.iter().all(|server| containers::key(server) == key),
            )
        };
        let best = self.candidates.iter().min_by_key(rank).copied();
        if let Some(best) = best.filter(|best| best.body.id != self.endpoint.body.id) {
            self.endpoint = best;
            self.endpoints = siblings(self.state, best);
        }
        self
    }

    /// Adopts the host's list of the sandbox's endpoints. A container has one on each of its
    /// networks.
    ///
    /// # Errors
    /// The name matches endpoints of different sandboxes.
    pub(super) fn with_sandbox(mut self, source: Option<&SourceFacts>) -> Result<Self, Failure> {
        let state = self.state;
        let Some(source) = source else { return Ok(self) };
        let is_inside = |endpoint: &Endpoint| {
            endpoint.body.id == self.endpoint.body.id
                || source.endpoints.contains(&endpoint.body.id)
        };
        let named = endpoints::among(state, self.endpoints.iter().copied(), None, self.text);
        if named.iter().any(|endpoint| !is_inside(endpoint)) {
            return Err(endpoints::ambiguous(state, &named, self.text));
        }
        let on_host =
            state.endpoints.values().filter(|endpoint| endpoint.node == self.endpoint.node);
        self.endpoints = on_host.filter(|endpoint| is_inside(endpoint)).collect();
        Ok(self)
    }

    pub(super) fn name(&self) -> String {
        names::display_name(self.endpoint, self.state)
    }

    /// The endpoints of each other replica of the container that probes.
    pub(super) fn others(&self) -> Vec<Vec<&'a Endpoint>> {
        let probing = &self.endpoint.body;
        // An alias can also belong to containers of other projects and services.
        let is_replica = |body: &EndpointBody| {
            self.service.is_some()
                || (body.label(compose::PROJECT) == probing.label(compose::PROJECT)
                    && body.own_service() == probing.own_service())
        };
        let mut others: BTreeMap<_, _> = self
            .candidates
            .iter()
            .filter(|endpoint| is_replica(&endpoint.body))
            .map(|endpoint| (containers::key(endpoint), Vec::new()))
            .collect();
        others.remove(&containers::key(self.endpoint));
        for endpoint in self.state.endpoints.values() {
            if let Some(endpoints) = others.get_mut(&containers::key(endpoint)) {
                endpoints.push(endpoint);
            }
        }
        others.into_values().collect()
    }

    /// Says how to put the client on `network`. An update would undo a change of one container.
    pub(super) fn attach_advice(&self, network: &str) -> String {
        let service = self.service.map(Service::name);
        match service.as_ref().or(self.endpoint.body.own_service()) {
            Some(service) => {
                format!("Attach service {} to {network} in its file", untrusted(service))
            }
            None => format!("Attach {} to {network}", self.name()),
        }
    }

    /// The client's endpoint on a network.
    pub(super) fn on(&self, network: NetworkId) -> Option<&'a Endpoint> {
        self.endpoints.iter().copied().find(|endpoint| endpoint.body.network == network)
    }

    /// The names of the client's networks.
    pub(super) fn network_names(&self) -> String {
        let state = self.state;
        let networks =
            self.endpoints.iter().filter_map(|endpoint| state.networks.get(&endpoint.body.network));
        networks.map(|network| network.settings.name.as_str()).collect::<Vec<_>>().join(", ")
    }
}

/// The backends of a service, ready or not, without the replaced ones and those on nodes that the
/// service does not allow.
pub(super) fn replicas_of<'a>(state: &'a ClusterState, service: &Service) -> Vec<Backend<'a>> {
    let mut backends = state.backends_of(service);
    backends.retain(|backend| {
        !matches!(backend.ineligible, Some(Ineligibility::NodeNotAllowed | Ineligibility::Replaced))
    });
    backends
}

/// The endpoints of the container that has `endpoint`, according to the records.
fn siblings<'a>(state: &'a ClusterState, endpoint: &Endpoint) -> Vec<&'a Endpoint> {
    let key = containers::key(endpoint);
    names::own_endpoints(state, endpoint.node)
        .filter(|other| containers::key(other) == key)
        .collect()
}

fn unknown(message: String) -> Failure {
    Failure::not_found(ErrorCode::UnknownEndpoint, message).hint("overlayd endpoint ls")
}
