//! `overlayd node leave` and giving up a duplicated identity. Both delete this node's keys and
//! cluster records.

use std::sync::Arc;

use api::error::Failure;
use codes::ErrorCode;
use gossip::net::LeaveError;
use requests::names;
use tracing::{info, warn};

use super::{shutdown, underlay};
use crate::cluster::joined::{Joined, not_written};
use crate::state::{Agent, Phase};

/// Leaves the cluster: hands back address ranges, announces the departure, and deletes the identity
/// and the records.
///
/// # Errors
/// Endpoints remain, this is the last manager of other nodes, or no peer takes over its addresses.
pub(crate) async fn leave(agent: &Arc<Agent>) -> Result<(), Failure> {
    // Fail early, because a running join can hold the lock for minutes.
    if matches!(&*agent.phase.borrow(), Phase::Starting | Phase::Joining) {
        agent.joined()?;
    }
    // Check before locking: while this request waits for the lock behind a slow attach, it blocks
    // all later attaches.
    agent.joined().map_or(Ok(()), |joined| require_no_endpoints(&joined))?;
    let _exclusive = agent.membership_lock.write().await;
    let phase = agent.phase.borrow().clone();
    match phase {
        Phase::Joined(joined) => {
            let state = joined.state();
            require_no_endpoints(&joined)?;
            if state.nodes.len() > 1 {
                let other_manager = state.managers().any(|node| node.id != joined.id);
                if joined.is_manager() && !other_manager {
                    return Err(Failure::conflict(
                        ErrorCode::LastManager,
                        "this is the cluster's only manager; the cluster cannot be changed without one",
                    )
                    .hint("add another manager first: overlayd token create --role manager"));
                }
                joined.allocator.give_everything_back().await?;
                joined.gossip.leave().await.map_err(|error| not_left(&error))?;
            }
            shutdown::end(agent, &joined).await;
        }
        Phase::Removed { .. } => {}
        Phase::Starting | Phase::Unjoined | Phase::Joining => {
            return Err(Failure::conflict(
                ErrorCode::NotJoined,
                "this host does not belong to a cluster",
            )
            .hint("create one with overlayd init, or join one with overlayd join PEER"));
        }
    }
    forget(agent).await?;
    info!("left the cluster");
    Ok(())
}

fn require_no_endpoints(joined: &Joined) -> Result<(), Failure> {
    let state = joined.state();
    let own = names::own_endpoints(&state, joined.id);
    let own: Vec<_> = own.map(|endpoint| names::full_name(endpoint, &state)).collect();
    if own.is_empty() {
        return Ok(());
    }
    let message = format!("this node has endpoints: {}", own.join(", "));
    Err(Failure::conflict(ErrorCode::EndpointsLeft, message)
        .hint("stop their commands or detach them first"))
}

/// Makes this machine a new node, when another machine runs with the same identity. No departure is
/// announced, because that would remove the other machine from the cluster.
///
/// # Errors
/// No such machine is known, or a file cannot be removed.
pub(crate) async fn new_identity(agent: &Arc<Agent>) -> Result<(), Failure> {
    let forked = || {
        let joined = agent.joined()?;
        if joined.state().forked.contains_key(&joined.id) {
            return Ok(joined);
        }
        let message = "no other machine is known to use this node's identity";
        Err(Failure::conflict(ErrorCode::NotForked, message)
            .hint("to leave the cluster, run overlayd node leave"))
    };
    // Check before locking, because waiting for the lock blocks all attaches and detaches.
    forked()?;
    let _exclusive = agent.membership_lock.write().await;
    let joined = forked()?;
    warn!("discarding this machine's identity and stopping its endpoints");
    shutdown::end(agent, &joined).await;
    drop(joined);
    forget(agent).await
}

/// Deletes the identity and the records. The caller must have stopped any membership.
async fn forget(agent: &Arc<Agent>) -> Result<(), Failure> {
    agent.data_dir.forget_identity().map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    agent.events.clear().await;
    // This drops the membership and its reference to the socket.
    agent.phase.send_replace(Phase::Unjoined);
    // The socket authenticates with the node key, so it needs the new one for the next cluster.
    if let Err(error) = underlay::renew(agent).await {
        warn!(%error, "cannot renew the gossip socket; the next init or join binds it");
    }
    Ok(())
}

fn not_left(error: &LeaveError) -> Failure {
    match error {
        LeaveError::Write(error) => not_written(error),
        LeaveError::NoMemberNotified => Failure::unavailable(ErrorCode::NobodyTold, error)
            .hint("run overlayd node rm NAME on a manager, then overlayd node leave here again to discard the cluster state"),
    }
}
