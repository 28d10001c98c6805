//! Lists a network's containers, each with its service and whether proxies may use it.

use std::collections::BTreeMap;

use api::compose::SERVICE;
use gossip::service::{Backend, Health, HealthGate, Ineligibility, Protocol, Service};
use gossip::{ClusterState, ContainerDetails, Endpoint, EndpointId, Network, NetworkSettings};
use keeper_types::discovery::SHORT_ID;

use super::caddy;
use crate::Unreachable;
use crate::addresses::{Rings, claim_states_of};
use crate::services::Ineligible;

/// A container on its way into the snapshot.
pub(super) struct Entry<'a> {
    pub(super) endpoint: &'a Endpoint,
    /// The applied service that decides its labels and its eligibility.
    pub(super) service: Option<&'a Service>,
    /// What its host says about it at first, and what the socket shows in the end.
    pub(super) details: ContainerDetails,
    /// Whether its host may define routes.
    pub(super) is_trusted: bool,
    /// Whether proxies may send requests to it.
    pub(super) is_running: bool,
    /// Whether Caddy's controller must find it among the containers before it can get requests.
    pub(super) awaits_configuration: bool,
}

/// The identified containers with a valid address, in order of priority: those of trusted hosts,
/// then other backends of services, and within each class the oldest first.
pub(super) fn of_network<'a>(
    state: &'a ClusterState,
    unreachable: &Unreachable,
    network: &Network,
) -> Vec<Entry<'a>> {
    let endpoints: Vec<_> = state.endpoints.on(network.id).collect();
    let spaces = Rings::new(state).of_network(network);
    let claims = claim_states_of(state, &spaces, network, &endpoints);
    let backends = backends(state, network);
    let mut entries = Vec::new();
    for (id, claim) in claims.into_iter().filter(|(_, claim)| claim.is_valid()) {
        let endpoint = &state.endpoints[&id];
        let Some(mut details) = details(endpoint) else { continue };
        let (service, backend) = backends.get(&id).copied().unzip();
        let health = state.health.get(&id);
        let obstacle =
            backend.and_then(|backend| Ineligible::for_backend(&backend, claim, unreachable));
        let is_eligible = match backend {
            Some(_) => obstacle.is_none(),
            None => {
                health.is_none_or(|known| known.health == Health::Healthy && !known.draining)
                    && !state.drained.contains(&endpoint.node)
                    && !state.is_replaced_by_up(endpoint)
                    && !unreachable.has(endpoint)
            }
        };
        let awaits_health = details.has_health_check
            && health.is_none()
            && service.is_none_or(|service| service.body.spec.health != HealthGate::Disabled);
        details.labels.retain(|key, _| network.settings.is_discovery_label(key));
        details.exceeded = details.size().err();
        if details.ports.is_empty() {
            details.ports =
                stated_ports(endpoint, service).take(ContainerDetails::MAX_PORTS).collect();
        }
        let is_running = is_eligible && !awaits_health && !endpoint.body.is_one_off();
        let is_trusted = state.is_manager(endpoint.node) || state.settings.workers_may.discovery;
        let awaits_configuration = service.is_some_and(caddy::has_controlled_containers)
            && obstacle.as_ref().is_none_or(is_not_ready_yet)
            && !unreachable.has(endpoint)
            && !endpoint.body.is_one_off();
        entries.push(Entry {
            endpoint,
            service,
            details,
            is_trusted,
            is_running,
            awaits_configuration,
        });
    }
    entries.sort_by_key(|entry| {
        (!entry.is_trusted, entry.service.is_none(), entry.details.created_unix_ms)
    });
    entries
}

/// Whether the requester of `service` may define routes. Discovery ignores any other service, which
/// could otherwise select a manager's containers and take them out of the proxy.
pub fn is_trusted_service(state: &ClusterState, service: &Service) -> bool {
    service.by_manager || state.settings.workers_may.discovery
}

/// Whether `endpoint` names `service` as its own.
pub(super) fn is_own(service: &Service, endpoint: &Endpoint) -> bool {
    let spec = &service.body.spec;
    endpoint
        .body
        .service
        .as_ref()
        .is_some_and(|name| *name == spec.name || *name == spec.full_name())
}

/// The labels of `service` that the network shows.
pub(super) fn applied_labels(
    service: &Service,
    settings: &NetworkSettings,
) -> BTreeMap<String, String> {
    let mut labels = service.body.spec.labels.clone();
    labels.retain(|key, _| settings.is_discovery_label(key));
    labels
}

/// When `service` was last changed.
pub(super) fn applied_unix_ms(service: &Service) -> u64 {
    service.records.iter().max().map_or(0, |(at, _)| at.unix_ms())
}

/// The project and the key of a service in its Compose file.
pub(super) fn compose_name(service: &Service) -> (&str, &str) {
    let spec = &service.body.spec;
    let project = spec.project.as_deref().unwrap_or(NO_PROJECT);
    let mut keys = spec.select.iter().filter_map(|selector| selector.labels.get(SERVICE));
    (project, keys.find(|key| key.eq_ignore_ascii_case(&spec.name)).unwrap_or(&spec.name))
}

/// Whether a container's labels are known. Podman passes none to overlayd.
pub(super) fn has_known_labels(entry: &Entry<'_>) -> bool {
    entry.endpoint.body.container.is_some() || !entry.details.labels.is_empty()
}

/// The service of each backend. Of several services, one with proxy labels is preferred, then the
/// container's own, and then the oldest.
fn backends<'a>(
    state: &'a ClusterState,
    network: &Network,
) -> BTreeMap<EndpointId, (&'a Service, Backend<'a>)> {
    let services = state.services.values().filter(|service| {
        service.body.networks.contains_key(&network.id) && is_trusted_service(state, service)
    });
    let mut all = Vec::new();
    for service in services {
        let labels = &service.body.spec.labels;
        let has_labels = labels.keys().any(|key| network.settings.is_discovery_label(key));
        for backend in state.backends_of(service) {
            let is_own = is_own(service, backend.endpoint);
            // A replica outside its own service's nodes must not run with other labels instead.
            let is_barred = !is_own && backend.ineligible == Some(Ineligibility::NodeNotAllowed);
            all.push(((is_barred, !has_labels, !is_own, service.claimed), service, backend));
        }
    }
    all.sort_by_key(|(rank, ..)| *rank);
    let mut chosen = BTreeMap::new();
    for (_, service, backend) in all {
        chosen.entry(backend.endpoint.body.id).or_insert((service, backend));
    }
    chosen
}

/// What is known of an endpoint's container or process. `None` for a Docker container whose host
/// has not written its details yet, because it would appear without its labels.
pub(super) fn details(endpoint: &Endpoint) -> Option<ContainerDetails> {
    let body = &endpoint.body;
    if let Some(details) = &body.container {
        return Some(ContainerDetails::clone(details));
    }
    let plugin_id = PLUGIN_IDS.iter().find_map(|key| body.labels.get(*key));
    // Docker's endpoints are blank at first, and then have the short container ID as an alias.
    let is_blank = body.name.is_none()
        && body.service.is_none()
        && body.aliases.is_empty()
        && body.labels.keys().all(|key| key.starts_with(DOCKER_OPTIONS));
    let has_id = body.aliases.iter().any(|alias| is_like_id(alias));
    (plugin_id.is_some() || !(is_blank || has_id)).then(|| ContainerDetails {
        id: plugin_id.cloned().unwrap_or_default(),
        name: body.name.clone().unwrap_or_default(),
        created_unix_ms: endpoint.claimed.0.unix_ms(),
        started_unix_ms: endpoint.claimed.0.unix_ms(),
        labels: body.labels.clone(),
        ..ContainerDetails::default()
    })
}

/// The container ports that the endpoint or its service publishes or exposes.
fn stated_ports<'a>(
    endpoint: &'a Endpoint,
    service: Option<&'a Service>,
) -> impl Iterator<Item = (u16, Protocol)> {
    let spec = service.map(|service| &service.body.spec);
    let published = endpoint.body.ports.iter().chain(spec.into_iter().flat_map(|spec| &spec.ports));
    let targets = published.flat_map(|mapping| {
        (mapping.target..=u16::MAX)
            .take(mapping.count.into())
            .map(move |port| (port, mapping.protocol))
    });
    let exposed = spec.into_iter().flat_map(|spec| &spec.expose);
    exposed
        .flat_map(|range| (range.first..=range.last).map(move |port| (port, range.protocol)))
        .chain(targets)
}

/// Whether a container with this obstacle may get requests as soon as it is ready.
pub(super) fn is_not_ready_yet(obstacle: &Ineligible) -> bool {
    matches!(obstacle, Ineligible::Starting | Ineligible::Unhealthy | Ineligible::NoWeight)
}

/// Whether a client could take `text` for a container ID, or for the usual abbreviation of one.
pub(super) fn is_like_id(text: &str) -> bool {
    text.len() >= SHORT_ID && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The Compose project that is shown for a service without one.
pub(super) const NO_PROJECT: &str = "overlayd";
/// The labels in which the CNI and netavark plugins store the container's ID.
const PLUGIN_IDS: [&str; 2] = ["overlayd.cni.container", "overlayd.netavark.container"];
/// The prefix of the endpoint options that the Docker plugin stores as labels.
const DOCKER_OPTIONS: &str = "com.docker.network.";
