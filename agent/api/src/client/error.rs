//! Why an agent did not do as it was asked, and what to do then.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::failure::Failure;

/// Why the agent did not do as it was asked.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Nothing listens at the socket. Nothing was changed.
    #[error("the agent is not running: nothing answers at {}", socket.display())]
    NotRunning {
        /// The socket.
        socket: PathBuf,
    },
    /// This user may not open the socket. Nothing was changed.
    #[error("permission denied on {}", socket.display())]
    Denied {
        /// The socket.
        socket: PathBuf,
    },
    /// The socket cannot be opened for another reason. Nothing was changed.
    #[error("cannot connect to {}", socket.display())]
    Connect {
        /// The socket.
        socket: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The agent refused.
    #[error("{}", .0.message)]
    Refused(Failure),
    /// The agent did not answer in time; it may still do as it was asked.
    #[error("the agent did not answer within {} s", .after.as_secs())]
    Timeout {
        /// The time waited.
        after: Duration,
    },
    /// The connection broke before the answer was complete; the agent may have done as it was asked.
    #[error("the connection to the agent broke")]
    Broken {
        /// Why.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The answer is not what this version expects.
    #[error("the agent's answer to {request} is not understood (HTTP status {status})")]
    Answer {
        /// Method and path.
        request: String,
        /// HTTP status.
        status: u16,
        /// Why.
        source: serde_json::Error,
    },
}

impl ClientError {
    /// The stable code of a refusal.
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Refused(error) => Some(&error.code),
            _ => None,
        }
    }

    /// With what to do about it.
    pub(crate) fn failure(&self) -> Failure {
        let hint = match self {
            Self::Refused(refused) => return refused.clone(),
            Self::NotRunning { .. } => {
                "start it with `systemctl start overlayd`, or `overlayd agent &` as root; if its socket is elsewhere, \
                 name it by --socket or OVERLAYD_SOCKET"
            }
            Self::Denied { .. } => {
                "run this as root, or as a member of the group `overlayd` (which is as powerful as root)"
            }
            Self::Timeout { .. } | Self::Broken { .. } => {
                "see the agent's log: `journalctl -u overlayd`; `overlayd status` says whether it answers"
            }
            Self::Answer { .. } => {
                "the agent may be of another version than this command: compare `overlayd --version` with `overlayd status`"
            }
            Self::Connect { .. } => "check the path given by --socket or OVERLAYD_SOCKET",
        };
        let why = std::error::Error::source(self).map(ToString::to_string);
        Failure { causes: why.into_iter().collect(), ..Failure::new(self.to_string()).hint(hint) }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        error.failure()
    }
}
