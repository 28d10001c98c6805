//! The errors that both plugins share.

use std::io;

use api::client::ClientError;
use api::error::{Chain, Failure};
use overlay::kernel::netns::NetnsError;

/// Why a plugin operation failed.
#[derive(Debug, thiserror::Error)]
pub enum PluginError {
    /// The agent is unreachable or rejected the request.
    #[error(transparent)]
    Agent(#[from] ClientError),
    /// The path from the engine is not a network namespace.
    #[error("{netns} is not a network namespace")]
    NoNetns {
        /// The path.
        netns: String,
        /// The cause.
        source: NetnsError,
    },
    /// The interface was removed during setup. Nothing is left.
    #[error("interface {ifname} was removed during setup")]
    Gone {
        /// Its name.
        ifname: String,
    },
    /// The interface's state cannot be read. It may exist.
    #[error("cannot inspect the container's network namespace")]
    Inspect(#[source] io::Error),
    /// A pending detach cannot be recorded or cleared, so the agent may miss it.
    #[error("cannot update the pending detaches in the agent's run directory")]
    PendingDetach(#[from] io::Error),
}

impl From<PluginError> for Failure {
    fn from(error: PluginError) -> Self {
        match error {
            PluginError::Agent(error) => error.into(),
            other => Self::new(Chain(&other).to_string()),
        }
    }
}
