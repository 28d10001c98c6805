//! Why an attachment is not as an engine wants it.

use std::io;

use api::client::ClientError;
use api::error::{Chain, Failure};
use overlay::kernel::netns::NetnsError;

/// Why a plugin could not do its part.
#[derive(Debug, thiserror::Error)]
pub enum PluginError {
    /// The agent does not answer, or refuses.
    #[error(transparent)]
    Agent(#[from] ClientError),
    /// What the engine names is no network namespace.
    #[error("{netns} is no network namespace")]
    NoNetns {
        /// The path.
        netns: String,
        /// Why.
        source: NetnsError,
    },
    /// The interface went while it was made. Nothing is left.
    #[error("{ifname} is gone already")]
    Gone {
        /// Its name.
        ifname: String,
    },
    /// The interface may be there.
    #[error("the sandbox cannot be looked into")]
    Inspect(#[source] io::Error),
    /// The agent may not learn of an end.
    #[error("notes to the agent cannot be kept")]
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
