//! Maps Docker's endpoint ids to the cluster's, and deletes Docker's endpoints.

use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use gossip::{EndpointId, NodeId};

use crate::cluster::joined::Joined;
use crate::endpoints;
use crate::state::Agent;

/// Derives the cluster's endpoint id from the first half of Docker's id. An endpoint created before ids were bound to nodes
/// keeps Docker's.
pub(super) fn own_id(agent: &Agent, node: NodeId, docker: EndpointId) -> EndpointId {
    if agent.local.kept().engines.contains_key(&docker) {
        return docker;
    }
    let seed = docker.as_bytes().first_chunk().expect("an id has 16 bytes");
    EndpointId::of(node, *seed)
}

/// Deletes a Docker endpoint. Its kernel objects are removed shortly afterwards.
pub(super) async fn end(
    agent: &Arc<Agent>,
    joined: &Joined,
    id: EndpointId,
) -> Result<(), Failure> {
    if !agent.local.kept().engines.contains_key(&id) {
        return Ok(());
    }
    let places = {
        let _changing = agent.changing.lock().await;
        endpoints::forget(agent, joined, &[id]).await?
    };
    let agent = agent.clone();
    tokio::spawn(async move {
        agent.dataplane.reconcile.settled(SETTLE).await;
        places.iter().for_each(|place| {
            endpoints::release_sandbox(&agent.dataplane.kernel, &agent.local, &place.sandbox)
        });
    });
    Ok(())
}

/// How long the reconciler may take to remove an endpoint.
const SETTLE: Duration = Duration::from_secs(5);
