//! The multicast route that Docker adds with an interface.
//!
//! A program may join a group before overlayd has seen its interface, so `Join` asks Docker for a
//! route. Docker connects a container's networks in any order, and a later one may become the
//! gateway and take over multicast. The early route is then removed, because it has the lowest
//! metric and would otherwise still win.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{MutexGuard, PoisonError};

use gossip::{ClusterState, EndpointId, Network};
use ipnet::IpNet;
use keeper::docker::StaticRoute;
use tracing::debug;

use super::several_networks::siblings;
use crate::state::Agent;

/// The routes for the reply to `Join`. Docker fails on a duplicate route, so only the container's
/// first multicast network gets one.
pub(super) fn early_routes(
    agent: &Agent,
    state: &ClusterState,
    id: EndpointId,
) -> Vec<StaticRoute> {
    let mut siblings = siblings(agent, state, id);
    let own = siblings.remove(&id);
    let is_multicast = own.is_some_and(|own| own.settings.multicast && own.body.subnet4.is_some());
    if !is_multicast || siblings.into_values().any(has_multicast) {
        return Vec::new();
    }
    with_early_route(agent).insert(id);
    vec![StaticRoute::connected(GROUPS)]
}

/// Removes the early route from containers whose default route uses another network with multicast.
pub(super) async fn remove_outranked_routes(agent: &Agent, state: &ClusterState) {
    let persisted = agent.local.state();
    let endpoints = {
        let mut endpoints = with_early_route(agent);
        endpoints.retain(|id| agent.local.state().endpoints.get(id).is_some());
        endpoints.clone()
    };
    let is_default =
        |id: &EndpointId| persisted.endpoints.get(id).is_some_and(|at| at.default_route);
    for id in endpoints {
        let Some(place) = persisted.endpoints.get(&id) else { continue };
        let mut siblings = siblings(agent, state, id).into_iter();
        if !siblings.any(|(other, its)| other != id && is_default(&other) && has_multicast(its)) {
            continue;
        }
        let kernel = &agent.dataplane.kernel;
        match kernel.remove_engine_route(&place.sandbox, &place.ifname, GROUPS).await {
            Ok(()) => _ = with_early_route(agent).remove(&id),
            // Docker may still be setting up the interface. The next sync tries again.
            Err(error) => debug!(place.sandbox, %error, "cannot remove Docker's multicast route"),
        }
    }
}

/// Whether a network carries a container's multicast while it has the default route.
fn has_multicast(network: &Network) -> bool {
    network.settings.multicast || network.body.is_physical() && !network.body.internal
}

fn with_early_route(agent: &Agent) -> MutexGuard<'_, BTreeSet<EndpointId>> {
    agent.docker.early_multicast.lock().unwrap_or_else(PoisonError::into_inner)
}

const GROUPS: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4);
