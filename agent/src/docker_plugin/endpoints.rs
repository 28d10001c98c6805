//! Endpoints of Docker's: which are ours, and their end.

use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use gossip::{EndpointId, NodeId};

use crate::cluster::joined::Joined;
use crate::endpoints;
use crate::state::Agent;

/// Our id of an endpoint of Docker's on this node, of which `docker` is half of Docker's id. One that has that itself, from before ids were
/// bound to nodes, keeps it.
pub(super) fn own_id(agent: &Agent, node: NodeId, docker: EndpointId) -> EndpointId {
    if agent.local.kept().engines.contains_key(&docker) {
        return docker;
    }
    let seed = docker.as_bytes().first_chunk().expect("an id has 16 bytes");
    EndpointId::of(node, *seed)
}

/// Ends an endpoint of Docker's. What it leaves in the kernel goes a moment later.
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

/// How long what an endpoint leaves may take to go.
const SETTLE: Duration = Duration::from_secs(5);
