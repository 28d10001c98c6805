//! Drains an endpoint or a whole node, so that it gets no new connections.

use std::time::Instant;

use api::error::Failure;
use api::routes;
use api::types::{Backend, DrainRequest, Drained};
use codes::ErrorCode;
use desired::Unreachable;
use desired::eviction::DrainDeadlines;
use gossip::service::{Drain, EndpointHealth, Health, HealthGate, ServiceSpec};
use gossip::{Body as _, ClusterState, Endpoint, EndpointId, Kind, NodeId};
use requests::names::find_service;
use requests::{containers, endpoints, names};

use crate::cluster::joined::Joined;
use crate::cluster::rpc::{self, Call, Caller};
use gossip::net::unix_ms;

/// Drains or undrains the container of an endpoint, on its own node.
pub(crate) const DRAIN: Call<(EndpointId, bool), ()> = Call::new("drain_own");

/// Drains or undrains a backend of a service on all its networks, through the backend's node.
///
/// # Errors
/// A name is unknown or ambiguous, the backend's node does not respond, or a worker names another
/// node's endpoint.
pub(crate) async fn drain_backend(
    joined: &Joined,
    service: &str,
    backend: &str,
    draining: bool,
) -> Result<Backend, Failure> {
    let state = joined.state();
    let (endpoint, all) = find_backend(&state, joined.id, service, backend)?;
    let node = endpoint.node;
    if node != joined.id {
        // Note the requester on this node too, because the merged history prefers a manager's event
        // to that of the worker that writes the record.
        for id in &all {
            joined.note_request(Kind::EndpointHealth, id.as_bytes());
        }
    }
    // Send a request for each endpoint, because endpoints with one name may be in different
    // sandboxes.
    for &id in &all {
        if node == joined.id {
            drain_container_for(joined, id, draining, joined.id).await?;
        } else {
            DRAIN.ask(joined, node, &(id, draining)).await?;
        }
    }
    let is_so = |state: &ClusterState| all.iter().all(|id| state.is_draining(*id) == draining);
    rpc::until_seen(joined, is_so).await;
    let backends = requests::services::backends(&joined.state(), &Unreachable::default(), service)?;
    let id = endpoint.body.id.to_string();
    backends.into_iter().find(|backend| backend.id == id).ok_or_else(|| {
        Failure::not_found(
            ErrorCode::UnknownEndpoint,
            format!("backend {backend} no longer exists"),
        )
    })
}

/// As [`drain_backend_for`], but for all endpoints in the sandbox of `endpoint`.
///
/// # Errors
/// As [`drain_backend_for`].
pub(crate) async fn drain_container_for(
    joined: &Joined,
    endpoint: EndpointId,
    draining: bool,
    from: NodeId,
) -> Result<(), Failure> {
    let local = joined.host.local.borrow().clone();
    let place = local.endpoints.get(&endpoint).into_iter();
    let inside = place.flat_map(|place| local.endpoints.inside(&place.sandbox));
    let siblings: Vec<_> = inside.map(|(id, _)| *id).filter(|id| *id != endpoint).collect();
    write_drain(joined, endpoint, &siblings, draining, from).await
}

/// Drains or undrains an endpoint of this node on behalf of `from`.
///
/// # Errors
/// The endpoint is not on this node, or `from` is another node and not a manager.
pub(crate) async fn drain_backend_for(
    joined: &Joined,
    endpoint: EndpointId,
    draining: bool,
    from: NodeId,
) -> Result<(), Failure> {
    write_drain(joined, endpoint, &[], draining, from).await
}

/// Drains or undrains an endpoint, and those of its `siblings` that still exist, in one write.
async fn write_drain(
    joined: &Joined,
    endpoint: EndpointId,
    siblings: &[EndpointId],
    draining: bool,
    from: NodeId,
) -> Result<(), Failure> {
    // Health checks rewrite the same record.
    let _writing = joined.locks.health.lock().await;
    let state = joined.state();
    if from != joined.id && !state.is_manager(from) {
        let node = state.node_name(joined.id);
        return Err(Failure::forbidden(
            ErrorCode::NotYours,
            format!("a worker may drain only its own endpoints, and this one is on {node}"),
        )
        .hint(format!("run it on a manager, or on {node}")));
    }
    let known = state.endpoints.get(&endpoint).filter(|e| e.node == joined.id);
    let known = known.ok_or_else(|| {
        Failure::not_found(
            ErrorCode::UnknownEndpoint,
            format!("endpoint {} no longer exists", endpoint.short()),
        )
    })?;
    let drafts: Vec<_> = (siblings.iter().filter_map(|id| state.endpoints.get(id)))
        .chain([known])
        .filter(|endpoint| {
            endpoint.node == joined.id && state.is_draining(endpoint.body.id) != draining
        })
        .map(|endpoint| drained(&state, endpoint, draining, unix_ms()).draft())
        .collect();
    if !drafts.is_empty() {
        joined.write_for(from, drafts).await?;
    }
    Ok(())
}

/// Drains an endpoint of this node that is about to be detached.
///
/// # Errors
/// The endpoint is unknown, ambiguous or on another node, or the write fails.
pub(crate) async fn drain_endpoint(joined: &Joined, name: &str) -> Result<Drained, Failure> {
    let endpoint = endpoints::find_own(&joined.state(), joined.id, name)?;
    drain_backend_for(joined, endpoint, true, joined.id).await?;
    let state = joined.state();
    let served = state.services.values().filter(|service| {
        state.backends_of(service).iter().any(|backend| backend.endpoint.body.id == endpoint)
    });
    // Connections to the endpoint's own published ports get a service's default grace period.
    let publishes = state.endpoints.get(&endpoint).is_some_and(|e| !e.body.ports.is_empty());
    let own = publishes.then_some(ServiceSpec::DRAIN_GRACE_MS);
    let graces = served.map(|service| service.body.spec.drain_grace_ms).chain(own);
    let grace_ms = graces.max().unwrap_or(0);
    Ok(Drained { grace_ms })
}

/// Drains or undrains a node, through a manager if this node is a worker.
///
/// # Errors
/// The node is unknown or ambiguous, a worker names another node, or no manager responds.
pub(crate) async fn drain_node(
    caller: Caller<'_>,
    node: &str,
    draining: bool,
) -> Result<(), Failure> {
    let Caller { joined, from, .. } = caller;
    let node = names::find_node(&joined.state(), node)?;
    if caller.relays() {
        let is_so = |state: &ClusterState, _: &_| state.drained.contains(&node) == draining;
        let request = (node.to_string(), DrainRequest { undo: !draining });
        return caller.relay(routes::drain_node, request, is_so).await.map(drop);
    }
    let _creating = joined.locks.objects.lock().await;
    let state = joined.state();
    if from != node && !state.is_manager(from) {
        return Err(Failure::forbidden(
            ErrorCode::NotYours,
            format!("a worker may drain only itself, not {}", state.node_name(node)),
        )
        .hint("run it on a manager"));
    }
    if state.drained.contains(&node) == draining {
        return Ok(());
    }
    let revision = state.drain_revisions.get(&node).map_or(1, |revision| revision + 1);
    joined
        .write_for(from, vec![Drain { node, revision, draining, requested_by: from }.draft()])
        .await?;
    Ok(())
}

/// Adds to each draining backend the time left until this host closes its connections.
///
/// # Errors
/// The service is unknown or ambiguous.
pub(crate) fn show_ends(
    state: &ClusterState,
    draining: &DrainDeadlines,
    service: &str,
    backends: &mut [Backend],
) -> Result<(), Failure> {
    let service = find_service(state, service)?.id;
    let ends = |id: EndpointId| draining.get(&(service, id)).copied();
    for backend in backends {
        let left = backend.id.parse().ok().and_then(ends).map(|end| end - Instant::now());
        backend.connections_end_ms = left.map(|left| left.as_millis() as u64);
    }
    Ok(())
}

/// The endpoint's current health record, with `draining` set as given.
pub(super) fn drained(
    state: &ClusterState,
    endpoint: &Endpoint,
    draining: bool,
    now_unix_ms: u64,
) -> EndpointHealth {
    let id = endpoint.body.id;
    if let Some(known) = state.health.get(&id) {
        return EndpointHealth { draining, ..known.clone() };
    }
    // An endpoint without a record is healthy, unless one of its services has a health check.
    let checked = state.services.values().any(|service| {
        let selects = || state.backends_of(service).iter().any(|b| b.endpoint.body.id == id);
        matches!(service.body.spec.health, HealthGate::Check(_)) && selects()
    });
    let health = if checked { Health::Starting } else { Health::Healthy };
    EndpointHealth {
        endpoint: id,
        health,
        draining,
        since_unix_ms: now_unix_ms,
        output: String::new(),
        never_passed: false,
    }
}

/// The backend that `text` means on the node `local`, and all backends of the service that belong
/// to the same container.
fn find_backend<'a>(
    state: &'a ClusterState,
    local: NodeId,
    service: &str,
    text: &str,
) -> Result<(&'a Endpoint, Vec<EndpointId>), Failure> {
    let backends = state.backends_of(find_service(state, service)?);
    let all = || backends.iter().map(|backend| backend.endpoint);
    let meant = endpoints::among(state, all(), Some(local), text);
    if meant.is_empty() {
        let message = format!("service {service} has no backend {text}");
        return Err(Failure::not_found(ErrorCode::UnknownEndpoint, message)
            .hint(format!("overlayd service ps {service}")));
    }
    let endpoint = endpoints::one_container(state, &meant, text)?;
    let same = all().filter(|other| containers::key(other) == containers::key(endpoint));
    Ok((endpoint, same.map(|sibling| sibling.body.id).collect()))
}
