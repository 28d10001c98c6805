//! Maps Docker's endpoint ids to the cluster's, and deletes Docker's endpoints.

use std::sync::Arc;

use api::error::Failure;
use gossip::{EndpointId, NodeId};

use crate::endpoints::{records, release_after_pass, resources};
use crate::state::Agent;

/// Derives the cluster's endpoint id from the first half of Docker's id. An endpoint created before
/// ids were bound to nodes keeps Docker's.
pub(super) fn own_id(agent: &Agent, node: NodeId, docker: EndpointId) -> EndpointId {
    if agent.local.state().engines.contains_key(&docker) {
        return docker;
    }
    let seed = docker.as_bytes().first_chunk().expect("an id has 16 bytes");
    EndpointId::bound_to(node, *seed)
}

/// Records whether an endpoint has left its sandbox, and forgets the endpoints that were deleted.
pub(super) fn set_left(agent: &Agent, id: EndpointId, has_left: bool) {
    let persisted = agent.local.state();
    agent.docker.left.send_modify(|left| {
        left.retain(|other| *other != id && persisted.engines.contains_key(other));
        if has_left {
            left.insert(id);
        }
    });
}

/// Deletes a Docker endpoint. Its kernel objects are removed shortly afterwards.
pub(super) async fn remove_endpoint(agent: &Arc<Agent>, id: EndpointId) -> Result<(), Failure> {
    let (_member, joined) = agent.hold_membership().await?;
    let _resources = resources::lock(agent, &joined, id).await;
    if !agent.local.state().engines.contains_key(&id) {
        return Ok(());
    }
    let places = records::forget(agent, &joined, &[id]).await?;
    let agent = agent.clone();
    tokio::spawn(async move { release_after_pass(&agent, &places).await });
    Ok(())
}
