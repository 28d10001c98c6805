//! Gives a container the features of networks that Docker did not choose as its gateway.
//!
//! Docker asks only the gateway's endpoint to publish ports. A physical network cannot, so the
//! request goes to one of the container's overlay endpoints, which may join later.

use std::collections::BTreeMap;
use std::sync::{MutexGuard, PoisonError};

use gossip::{ClusterState, EndpointId, Network};
use keeper::docker::{EndpointRef, Publish};

use crate::state::Agent;

/// Redirects a physical endpoint's request to an overlay endpoint of its container. The request is
/// also remembered, in case the overlay endpoint joins later.
pub(super) fn redirect_publish(agent: &Agent, mut request: Publish) -> Publish {
    let Ok(state) = agent.joined().map(|joined| joined.state()) else { return request };
    let id = request.at.endpoint;
    let siblings = siblings(agent, &state, id);
    let mut requests = requests(agent);
    requests.retain(|of, _| state.endpoints.get(of).is_some());
    // Only a physical endpoint's request replaces the remembered one. An overlay endpoint's request
    // may be for the other IP family.
    if siblings.get(&id).is_some_and(|network| network.body.is_physical()) {
        requests.retain(|of, _| !siblings.contains_key(of));
        requests.insert(id, request.clone());
        request.at.endpoint = publisher(&state, &siblings).unwrap_or(id);
    }
    request
}

/// Redirects the revocation of a redirected request.
pub(super) fn redirect_unpublish(agent: &Agent, mut request: EndpointRef) -> EndpointRef {
    let Ok(state) = agent.joined().map(|joined| joined.state()) else { return request };
    let id = request.endpoint;
    if requests(agent).remove(&id).is_some() {
        request.endpoint = publisher(&state, &siblings(agent, &state, id)).unwrap_or(id);
    }
    request
}

/// The request that has been waiting for this endpoint to join, if any.
pub(super) fn waiting_publish(
    agent: &Agent,
    state: &ClusterState,
    id: EndpointId,
) -> Option<Publish> {
    let siblings = siblings(agent, state, id);
    let mut request = siblings.keys().find_map(|of| requests(agent).get(of).cloned())?;
    request.at.endpoint = id;
    (publisher(state, &siblings) == Some(id)).then_some(request)
}

/// The request that moves redirected ports from an endpoint that is about to leave to another
/// overlay endpoint, if any.
pub(super) fn moved_publish(agent: &Agent, leaving: EndpointId) -> Option<Publish> {
    let state = agent.joined().ok()?.state();
    state.endpoints.get(&leaving).filter(|endpoint| !endpoint.body.ports.is_empty())?;
    let mut siblings = siblings(agent, &state, leaving);
    siblings.remove(&leaving);
    let mut request = siblings.keys().find_map(|of| requests(agent).get(of).cloned())?;
    request.at.endpoint = publisher(&state, &siblings)?;
    Some(request)
}

/// The endpoints in the sandbox of `id`, including that one, with their networks.
pub(super) fn siblings<'a>(
    agent: &Agent,
    state: &'a ClusterState,
    id: EndpointId,
) -> BTreeMap<EndpointId, &'a Network> {
    let persisted = agent.local.state();
    let Some(place) = persisted.endpoints.get(&id) else { return BTreeMap::new() };
    let network = |id: &EndpointId| state.networks.get(&state.endpoints.get(id)?.body.network);
    let inside = persisted.endpoints.inside(&place.sandbox);
    inside.filter_map(|(id, _)| Some((*id, network(id)?))).collect()
}

/// The overlay endpoint that has the ports, or else one that can have them. Docker publishes
/// nothing on internal networks.
fn publisher(
    state: &ClusterState,
    siblings: &BTreeMap<EndpointId, &Network>,
) -> Option<EndpointId> {
    let able = siblings.iter().filter(|(_, n)| !n.body.is_physical() && !n.body.internal);
    let has_ports =
        |id: &EndpointId| state.endpoints.get(id).is_some_and(|e| !e.body.ports.is_empty());
    able.map(|(id, _)| *id).max_by_key(has_ports)
}

fn requests(agent: &Agent) -> MutexGuard<'_, BTreeMap<EndpointId, Publish>> {
    agent.docker.physical_ports.lock().unwrap_or_else(PoisonError::into_inner)
}
