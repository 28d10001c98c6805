//! The cancellation scopes of the agent and of a membership.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::supervisor::Supervisor;

/// The tasks that run as long as the agent.
#[derive(Debug)]
pub(crate) struct AgentLifetime {
    pub(crate) supervisor: Supervisor,
    /// Cancelled first on shutdown: the API stops accepting requests and closes its streams.
    pub(crate) api_closing: CancellationToken,
}

impl AgentLifetime {
    pub(crate) fn new(supervisor: Supervisor) -> Self {
        Self { api_closing: supervisor.cancel().child_token(), supervisor }
    }
}

/// The tasks that run as long as one membership.
#[derive(Debug)]
pub(crate) struct MemberLifetime {
    /// Stops all tasks of the membership.
    pub(crate) cancel: CancellationToken,
    /// Stops gossip alone. It is a child of `cancel`, and is cancelled first.
    pub(crate) gossip_cancel: CancellationToken,
    /// All tasks of the membership except gossip.
    pub(crate) tasks: TaskTracker,
}

impl MemberLifetime {
    /// Creates a scope that is also cancelled when `parent` is.
    pub(crate) fn within(parent: &CancellationToken) -> Self {
        let cancel = parent.child_token();
        Self { gossip_cancel: cancel.child_token(), cancel, tasks: TaskTracker::new() }
    }
}
