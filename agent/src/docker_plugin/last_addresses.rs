//! Gives a restarted Docker container the addresses that it had.
//!
//! Docker's plugin requests never name a container, so the Engine API is asked: which container
//! requests an address, and which one owns a new endpoint. These calls do not wait for the plugin.
//! If Docker cannot tell, the container gets new addresses.

use std::sync::Arc;
use std::time::Duration;

use allocator::{Addresses, Claim};
use api::error::{Chain, Failure};
use bollard::Docker;
use gossip::{EndpointBody, EndpointId, Network, NetworkId, Tag};
use keeper::docker as protocol;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::debug;

use super::endpoints::own_id;
use crate::cluster::joined::Joined;
use crate::docker_engine::{DockerState, Requesters};
use crate::endpoints::last_addresses;
use crate::state::Agent;
use crate::storage::last_addresses::ContainerKey;

/// Allocates an address in one IP family, and prefers the one that the requesting container had.
///
/// # Errors
/// No address is free, or the requested one is not.
pub(super) async fn take(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    claim: &Claim<'_>,
    is_v6: bool,
) -> Result<Addresses, Failure> {
    let mut requesters =
        agent.docker.requesters.lock().await.remove(&network.id).unwrap_or_default();
    let name = match requesters.of_ipv4.take() {
        Some(name) if is_v6 => name,
        _ => requester(agent, joined, network.id, &mut requesters).await,
    };
    requesters.of_ipv4 = (!is_v6).then(|| name.clone());
    agent.docker.requesters.lock().await.insert(network.id, requesters);
    let container = name.as_deref().map(ContainerKey::docker);
    last_addresses::take(agent, joined, network, claim, Some(is_v6), container).await
}

/// Records which container a new endpoint belongs to. A short-lived container exits before the sync
/// task sees it.
pub(super) async fn learn(agent: Arc<Agent>, id: EndpointId) -> Option<()> {
    let _one_at_a_time = agent.docker.learning.lock().await;
    let joined = agent.joined().ok()?;
    let body = joined.state().endpoints.get(&id)?.body.clone();
    let known = agent.last_addresses.on(body.network);
    let is_known = |body: &EndpointBody| {
        body.addresses().all(|address| known.iter().any(|(_, known)| *known == address))
    };
    if is_known(&body) {
        return Some(());
    }
    let network = docker_id(&agent, body.network)?;
    let docker = client(&agent.docker).await?;
    let details = timeout(TIMEOUT, docker.inspect_network(&network, None)).await.ok()?.ok()?;
    let state = joined.state();
    let uses = details.containers?.into_values().filter_map(|listed| {
        let id = own_id(&agent, joined.id, protocol::endpoint(&listed.endpoint_id?)?);
        let endpoint = state.endpoints.get(&id).filter(|endpoint| !is_known(&endpoint.body))?;
        Some(last_addresses::uses(&endpoint.body, ContainerKey::docker(&listed.name?)))
    });
    agent.last_addresses.record(uses.flatten());
    Some(())
}

/// The name of the container that requests an address, if it had one that is unused now.
async fn requester(
    agent: &Agent,
    joined: &Joined,
    network: NetworkId,
    requesters: &mut Requesters,
) -> Option<String> {
    let state = joined.state();
    let mut unused = agent.last_addresses.on(network);
    unused.retain(|(container, address)| {
        matches!(container, ContainerKey::Docker(_))
            && state.endpoints.with(Tag::Address(network, *address)).next().is_none()
    });
    if unused.is_empty() {
        return None;
    }
    let is_returning = |name: &str| {
        let key = ContainerKey::docker(name);
        unused.iter().any(|(container, _)| *container == key)
    };
    let network = docker_id(agent, network)?;
    let docker = client(&agent.docker).await?;
    let found = timeout(TIMEOUT, requesters.find(&docker, &network, is_returning)).await.ok()?;
    let found = found.inspect_err(|error| {
        debug!(error = %Chain(error), "cannot ask Docker which container requests an address");
    });
    found.ok()?
}

/// Docker's ID of a network, if exactly one Docker network maps to it.
fn docker_id(agent: &Agent, network: NetworkId) -> Option<String> {
    let persisted = agent.local.state();
    let mut ids = persisted.docker_networks.iter().filter(|(_, id)| **id == network);
    ids.next().filter(|_| ids.next().is_none()).map(|(docker_id, _)| docker_id.clone())
}

/// The sync task's client, while Docker responds. A starting daemon serves no API until its
/// containers have their addresses, so only the agent's first calls wait for the connection.
pub(super) async fn client(docker: &DockerState) -> Option<Docker> {
    let deadline = *docker.connect_deadline.get_or_init(|| Instant::now() + FIRST_CONNECTION);
    let mut clients = docker.client.subscribe();
    timeout_at(deadline, clients.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
}

/// The timeout of one Docker query.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new agent may take to connect to Docker.
const FIRST_CONNECTION: Duration = Duration::from_secs(2);
