//! The handlers that publish and unpublish a container's ports.

use api::error::Failure;
use codes::ErrorCode;
use gossip::EndpointBody;
use gossip::service::{Protocol, PublishedPort};
use keeper::docker::{EndpointRef, Publish};
use serde_json::{Value, json};
use tracing::warn;

use crate::cluster::joined;
use crate::docker_plugin::gateways;
use crate::docker_plugin::several_networks::moved_publish;
use crate::endpoints::{records, resources};
use crate::ports::per_endpoint;
use crate::state::Agent;

/// Publishes a container's ports on an endpoint. Docker picks one endpoint per container and IP
/// family, and moves the ports when its choice changes.
pub(super) async fn publish(agent: &Agent, request: &Publish) -> Result<Value, Failure> {
    let mut wanted = request.ports().map_err(|error| {
        Failure::bad_request(ErrorCode::BadRequest, "invalid port bindings").because(&error)
    })?;
    // Skip SCTP ports instead of failing: `apply` accepts them with a notice, so their containers
    // must be able to start.
    if wanted.extract_if(.., |port| port.protocol == Protocol::Sctp).count() > 0 {
        warn!(endpoint = %request.at.endpoint, "SCTP ports are not published");
    }
    if wanted.is_empty() {
        return Ok(json!({}));
    }
    let joined = agent.joined()?;
    let state = joined.state();
    let endpoint = state.endpoints.get(&request.at.endpoint);
    if let Some(network) = endpoint.and_then(|e| state.networks.get(&e.body.network)) {
        requests::host_binding::bind(&state, network, &mut wanted);
    }
    let wanted = gateways::bindings(agent, &joined, request.at.endpoint, wanted).await;
    let (_member, joined) = agent.hold_membership().await?;
    let id = request.at.endpoint;
    let _resources = resources::lock(agent, &joined, id).await;
    let state = joined.state();
    let unknown = || {
        Failure::not_found(ErrorCode::UnknownEndpoint, "the endpoint does not exist on this node")
    };
    let own = state.endpoints.get(&id).filter(|e| e.node == joined.id);
    let before = &own.ok_or_else(unknown)?.body;
    if gateways::is_published(&before.ports, &wanted) {
        return Ok(json!({}));
    }
    let network = state.networks.get(&before.network).ok_or_else(unknown)?;
    if network.body.is_physical() {
        // Ignore the ports, as Docker's macvlan and ipvlan drivers do.
        return Ok(json!({}));
    }
    // Docker 29 repeats the request when the endpoint gains or loses a family. No other endpoint
    // may take its ports meanwhile.
    let choosing = agent.endpoint_locks.ports.lock().await;
    reduce_ports(agent, &joined, before, Vec::new()).await?;
    let ports = per_endpoint::allocate_locked(agent, &joined, network, &wanted, false).await?;
    records::update(agent, &joined, id, |body| body.ports.clone_from(&ports)).await?;
    drop(choosing);
    if let Err(refusal) = per_endpoint::wait_until_published(agent, &joined, network, &ports).await
    {
        records::update(agent, &joined, id, |body| body.ports.clear()).await?;
        return Err(refusal);
    }
    Ok(json!({}))
}

/// Unpublishes an endpoint's ports and waits until they are free, because Docker may publish them
/// on its own bridge next.
pub(super) async fn unpublish(
    agent: &Agent,
    request: &EndpointRef,
    leaves: bool,
) -> Result<Value, Failure> {
    let state = agent.joined()?.state();
    if state.endpoints.get(&request.endpoint).is_none_or(|e| e.body.ports.is_empty()) {
        return Ok(json!({}));
    }
    let (_member, joined) = agent.hold_membership().await?;
    let _resources = resources::lock(agent, &joined, request.endpoint).await;
    let state = joined.state();
    let own = state.endpoints.get(&request.endpoint).filter(|e| e.node == joined.id);
    if let Some(endpoint) = own {
        let remaining = if leaves {
            Vec::new()
        } else {
            gateways::after_revocation(agent, &joined, &endpoint.body).await
        };
        let _releasing = agent.endpoint_locks.ports.lock().await;
        reduce_ports(agent, &joined, &endpoint.body, remaining).await?;
    }
    Ok(json!({}))
}

/// Unpublishes a leaving endpoint's ports. Ports that it published on behalf of the container's
/// physical network move to another overlay endpoint of the container.
pub(super) async fn leave(agent: &Agent, request: &EndpointRef) -> Result<Value, Failure> {
    let moved = moved_publish(agent, request.endpoint);
    let answer = unpublish(agent, request, true).await?;
    if let Some(ports) = moved
        && let Err(error) = publish(agent, &ports).await
    {
        warn!(%error, "cannot move a container's published ports to its remaining network");
    }
    Ok(answer)
}

/// Leaves an endpoint with only the `remaining` ports, and waits until the others are free. The
/// caller holds the endpoint's resource locks and `EndpointLocks::ports`. Without the latter, the
/// next user of a port could find it still bound by the keeper.
async fn reduce_ports(
    agent: &Agent,
    joined: &joined::Joined,
    before: &EndpointBody,
    remaining: Vec<PublishedPort>,
) -> Result<(), Failure> {
    if remaining != before.ports {
        records::update(agent, joined, before.id, |body| body.ports = remaining).await?;
        let reconcile = &agent.dataplane.reconcile;
        per_endpoint::wait_until_released(reconcile, &agent.keeper, &before.ports).await;
    }
    Ok(())
}
