//! Guards for the transition out of the `unjoined` phase.

use api::error::Failure;
use codes::ErrorCode;

use crate::state::{Agent, Phase};

pub(super) fn require_unjoined(agent: &Agent) -> Result<(), Failure> {
    match &*agent.phase.borrow() {
        Phase::Unjoined => Ok(()),
        Phase::Starting => Err(Failure::unavailable(ErrorCode::Starting, "the agent is starting")
            .hint("try again in a moment")),
        Phase::Joining => {
            Err(Failure::conflict(ErrorCode::Joining, "this host is already joining a cluster")
                .hint("overlayd status"))
        }
        Phase::Joined(joined) => {
            let name = joined.state().genesis.name.clone();
            Err(Failure::conflict(
                ErrorCode::AlreadyJoined,
                format!("this host already belongs to cluster {name}"),
            )
            .hint("see overlayd status; to leave the cluster, run overlayd node leave"))
        }
        Phase::Removed { by } => Err(Failure::conflict(
            ErrorCode::Removed,
            format!("this node was removed from its cluster by {by}"),
        )
        .hint("run overlayd node leave to discard the old cluster state, then try again")),
    }
}

/// Sets the phase `joining`, and resets it on drop unless a membership has started.
pub(super) struct Joining<'a>(&'a Agent);

impl<'a> Joining<'a> {
    pub(super) fn begin(agent: &'a Agent) -> Self {
        agent.phase.send_replace(Phase::Joining);
        Self(agent)
    }
}

impl Drop for Joining<'_> {
    fn drop(&mut self) {
        self.0.phase.send_if_modified(|phase| {
            let undo = matches!(phase, Phase::Joining);
            if undo {
                *phase = Phase::Unjoined;
            }
            undo
        });
    }
}
