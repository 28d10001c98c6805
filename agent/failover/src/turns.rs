//! Orders the restarts of a service's unhealthy containers, without messages between their agents.
//!
//! The container that has been unhealthy the longest goes first, by the times in the health
//! records. A restart puts it last, so each one gets its turn. Every wait is bounded, because a peer
//! may never restart or never become healthy.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::service::{EndpointHealth, Health, Service};
use gossip::{Deployment, NodeId};
use requests::containers;

use crate::container::Container;
use crate::inputs::Inputs;

/// A container's place among those of its service that are due for a restart.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Turn {
    /// The number of unhealthy containers that go first.
    pub(crate) ahead: usize,
    /// How long the container waits while that number does not fall.
    pub(crate) wait: Duration,
}

/// The health record of each container by name, on each node.
type Members<'a> = BTreeMap<NodeId, BTreeMap<String, Option<&'a EndpointHealth>>>;

impl Turn {
    /// The turn of an unhealthy container on `node`.
    pub(crate) fn for_container(container: &Container, node: NodeId, inputs: &Inputs<'_>) -> Self {
        let Some(deployment) = container.deployment(inputs.state) else { return Self::default() };
        let mut services = inputs.state.services.values();
        let service =
            services.find(|service| inputs.state.deployment_of(service) == Some(deployment));
        service
            .and_then(|service| by_health(container, node, deployment, service, inputs))
            .unwrap_or_else(|| by_position(container, node, deployment, inputs))
    }
}

/// Waits for the peers that go first or are restarting. `None` if the container has no health record.
fn by_health(
    container: &Container,
    node: NodeId,
    deployment: &Deployment,
    service: &Service,
    Inputs { state, unreachable, .. }: &Inputs<'_>,
) -> Option<Turn> {
    let mut members = Members::from_iter(deployment.nodes.keys().map(|id| (*id, BTreeMap::new())));
    let mut own_name = None;
    for backend in state.backends_of(service) {
        let endpoint = backend.endpoint;
        let name = containers::name(&endpoint.body);
        if endpoint.node == node
            && endpoint.body.aliases.iter().any(|id| id == container.short_id())
        {
            own_name = Some(name.clone());
        }
        let on_node = members.entry(endpoint.node).or_default();
        on_node.entry(name).or_insert(state.health.get(&endpoint.body.id));
    }
    let own_name = own_name?;
    let own_place = (members[&node][&own_name]?.since_unix_ms, node, &own_name);
    members.retain(|id, _| !unreachable.nodes.contains(id) && !unreachable.agents.contains(id));

    let mut ahead = 0;
    let mut restarting = 0;
    for (id, on_node) in &members {
        let placed = deployment.nodes.get(id).map_or(0, |count| *count as usize);
        let standbys = deployment.standbys().iter().filter(|standby| standby.node == *id).count();
        restarting += placed.saturating_sub(on_node.len());
        // A worker can announce any number of endpoints.
        let counted = on_node.iter().take(placed + standbys);
        for (name, record) in counted.filter(|(name, _)| (*id, *name) != (node, &own_name)) {
            match record {
                Some(EndpointHealth { health: Health::Healthy, .. }) => {}
                Some(EndpointHealth {
                    health: Health::Unhealthy, since_unix_ms, draining, ..
                }) => {
                    if (*since_unix_ms, *id, name) < own_place {
                        ahead += 1;
                    } else if *draining {
                        restarting += 1;
                    }
                }
                Some(EndpointHealth { health: Health::Starting, .. }) | None => restarting += 1,
            }
        }
    }
    let replicas: usize = deployment.nodes.values().map(|count| *count as usize).sum();
    let at_once = replicas.div_ceil(REPLICAS_PER_RESTART).max(1);
    let turns = if ahead + restarting < at_once { 0 } else { ahead / at_once + 1 };
    Some(Turn { ahead, wait: TURN_TIMEOUT.saturating_mul(turns.try_into().unwrap_or(u32::MAX)) })
}

/// Staggers the replicas of a service whose health is not in the records, as on the host's network.
fn by_position(
    container: &Container,
    node: NodeId,
    deployment: &Deployment,
    inputs: &Inputs<'_>,
) -> Turn {
    let earlier_nodes = deployment.nodes.range(..node).map(|(_, count)| *count as usize);
    let earlier_here = inputs.containers.unwrap_or_default().iter().filter(|other| {
        other.id < container.id && other.runs() && other.service_name() == container.service_name()
    });
    let position = (earlier_nodes.sum::<usize>() + earlier_here.count()) % STAGGER_POSITIONS;
    Turn { ahead: 0, wait: STAGGER * position as u32 }
}

/// How long a container waits for one restart before its own.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);
/// A large service restarts one container at a time for each this many replicas.
const REPLICAS_PER_RESTART: usize = 10;
const STAGGER: Duration = Duration::from_secs(30);
const STAGGER_POSITIONS: usize = 5;
