//! Reports a copy of a service that fails over as starting, until it listens on the service's ports.
//! It applies to standbys and returning replicas that have no health check.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpStream;
use std::time::Duration;

use api::compose::{PROJECT, SERVICE, STANDBY, STARTED_BY_UP};
use api::types::Failover;
use gossip::service::Health;
use gossip::{ClusterState, EndpointId};
use tokio::time::{Instant, sleep};

use super::names::Container;
use crate::cluster::joined::Joined;
use crate::state::Agent;

/// The containers that do not listen yet, by their first endpoint: when each was first seen, and
/// its ports.
#[derive(Default)]
pub(super) struct StartingContainers(BTreeMap<EndpointId, (Instant, BTreeSet<u16>)>);

impl StartingContainers {
    /// Sets the health of the containers that do not listen yet.
    pub(super) async fn hold(
        &mut self,
        agent: &Agent,
        state: &ClusterState,
        containers: &mut [Container],
    ) {
        let before = std::mem::take(&mut self.0);
        for container in containers.iter_mut().filter(|container| container.health.is_none()) {
            let Some(ports) = expected_ports(state, container) else { continue };
            let Some(&id) = container.endpoints.keys().next() else { continue };
            // The records say whether it has served yet, also after a restart of the agent.
            let is_new = state.endpoints.get(&id).is_none_or(|own| own.body.is_unnamed())
                || state.health.get(&id).is_some_and(|record| record.health == Health::Starting);
            let since = before.get(&id).map_or_else(Instant::now, |(since, _)| *since);
            if is_new && listens(agent, state, id, ports.clone()).await != Some(true) {
                container.health = (since.elapsed() < TIMEOUT).then_some(Health::Starting);
                self.0.insert(id, (since, ports.clone()));
            }
        }
    }

    /// Waits until [`hold`](Self::hold) would release a container. It does not call Docker.
    pub(super) async fn due(&self, agent: &Agent, joined: &Joined) {
        while !self.0.is_empty() {
            sleep(POLL_INTERVAL).await;
            let state = joined.state();
            for (id, (since, ports)) in &self.0 {
                if since.elapsed() >= TIMEOUT
                    || listens(agent, &state, *id, ports.clone()).await == Some(true)
                {
                    return;
                }
            }
        }
        std::future::pending().await
    }
}

fn expected_ports<'a>(state: &'a ClusterState, container: &Container) -> Option<&'a BTreeSet<u16>> {
    let labels = Some(&container.labels).filter(|labels| labels.contains_key(STARTED_BY_UP))?;
    let deployment = state.deployment(labels.get(PROJECT)?, labels.get(SERVICE)?)?;
    // A new replica may have other ports than the record, and `overlayd up` holds it itself.
    let is_described = labels.contains_key(STANDBY) || !deployment.is_updating();
    Some(&deployment.failover.as_ref()?.ports).filter(|ports| is_described && !ports.is_empty())
}

/// Whether the endpoint accepts connections on all `ports`. `None` until its sandbox exists.
async fn listens(
    agent: &Agent,
    state: &ClusterState,
    endpoint: EndpointId,
    ports: BTreeSet<u16>,
) -> Option<bool> {
    let address = state.endpoints.get(&endpoint)?.body.addresses().next()?;
    let sandbox = agent.local.state().endpoints.get(&endpoint)?.sandbox.clone();
    let netns = crate::host::netns::open(&agent.dataplane.kernel, &sandbox).ok()?;
    let accepts = move |port| TcpStream::connect_timeout(&(address, port).into(), CONNECT).is_ok();
    netns.spawn(move || ports.into_iter().take(Failover::MAX_PORTS).all(accepts)).await.ok()
}

/// A container that still does not listen then gets traffic anyway.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The connection stays inside the sandbox, so only the container's own firewall can delay it.
const CONNECT: Duration = Duration::from_millis(50);
