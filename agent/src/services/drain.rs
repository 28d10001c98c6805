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
use requests::names;
use requests::names::find_service;

use crate::cluster::joined::Joined;
use crate::cluster::rpc::{self, Call, Caller};
use gossip::net::unix_ms;

/// Drains or undrains an endpoint on its own node.
pub(crate) const DRAIN: Call<(EndpointId, bool), ()> = Call::new("drain_own");

/// Drains or undrains a backend of a service, on the backend's node.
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
    let (endpoint, node) = find_backend(&state, service, backend)?;
    if node == joined.id {
        drain_backend_for(joined, endpoint, draining, joined.id).await?;
    } else {
        // Note the requester on this node too, because the merged history prefers a manager's event
        // to that of the worker that writes the record.
        joined.note_request(Kind::EndpointHealth, endpoint.as_bytes());
        DRAIN.ask(joined, node, &(endpoint, draining)).await?;
        let is_so = |state: &ClusterState| state.is_draining(endpoint) == draining;
        rpc::until_seen(joined, is_so).await;
    }
    let backends = requests::services::backends(&joined.state(), &Unreachable::default(), service)?;
    let id = endpoint.to_string();
    backends.into_iter().find(|backend| backend.id == id).ok_or_else(|| {
        Failure::not_found(
            ErrorCode::UnknownEndpoint,
            format!("backend {backend} no longer exists"),
        )
    })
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
    if state.is_draining(endpoint) == draining {
        return Ok(());
    }
    joined.write_for(from, vec![drained(&state, known, draining, unix_ms()).draft()]).await?;
    Ok(())
}

/// Drains an endpoint of this node that is about to be detached.
///
/// # Errors
/// The endpoint is unknown, ambiguous or on another node, or the write fails.
pub(crate) async fn drain_endpoint(joined: &Joined, name: &str) -> Result<Drained, Failure> {
    let endpoint = names::find_own_endpoint(&joined.state(), joined.id, name)?;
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
fn drained(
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

/// A backend of a service, by name, `network/name`, or the start of its id, with its node.
fn find_backend(
    state: &ClusterState,
    service: &str,
    text: &str,
) -> Result<(EndpointId, NodeId), Failure> {
    let known = find_service(state, service)?;
    let backends = state.backends(known.id);
    let is_meant = |endpoint: &Endpoint| names::is_meant(endpoint, state, text);
    let meant: Vec<_> =
        backends.iter().map(|b| b.endpoint).filter(|endpoint| is_meant(endpoint)).collect();
    match meant.as_slice() {
        [endpoint] => Ok((endpoint.body.id, endpoint.node)),
        [] => Err(Failure::not_found(
            ErrorCode::UnknownEndpoint,
            format!("service {service} has no backend {text}"),
        )
        .hint(format!("overlayd service ps {service}"))),
        several => {
            let names: Vec<_> = several.iter().map(|e| names::place(e, state)).collect();
            Err(Failure::bad_request(
                ErrorCode::Ambiguous,
                format!("{text} is ambiguous: it matches {}", names.join(", ")),
            )
            .hint("use network/name or an id"))
        }
    }
}
