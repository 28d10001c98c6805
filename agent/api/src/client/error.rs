//! The client's errors, and the hint for each.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use codes::ErrorCode;

use crate::failure::Failure;

/// Why a request to the agent failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No process listens on the socket. Nothing was changed.
    #[error("the agent is not running: no process listens on {}", socket.display())]
    NotRunning {
        /// The path of the socket.
        socket: PathBuf,
    },
    /// This user may not open the socket. Nothing was changed.
    #[error("permission denied on {}", socket.display())]
    Denied {
        /// The path of the socket.
        socket: PathBuf,
    },
    /// The socket cannot be opened for another reason. Nothing was changed.
    #[error("cannot connect to {}", socket.display())]
    Connect {
        /// The path of the socket.
        socket: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The agent returned an error.
    #[error("{}", .0.message)]
    Refused(Failure),
    /// The agent did not respond in time. It may still complete the request.
    #[error("the agent did not respond within {} s", .after.as_secs())]
    Timeout {
        /// How long the client waited.
        after: Duration,
    },
    /// The connection broke before the response was complete. The agent may have completed the
    /// request.
    #[error("the connection to the agent was lost")]
    Broken {
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The response cannot be parsed.
    #[error("cannot parse the agent's response to {request} (HTTP status {status})")]
    Answer {
        /// The method and path of the request.
        request: String,
        /// The HTTP status of the response.
        status: u16,
        /// The underlying error.
        source: serde_json::Error,
    },
}

impl ClientError {
    /// The error code, if the agent returned an error.
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Refused(error) => Some(&error.code),
            _ => None,
        }
    }

    /// Whether the agent returned an error with this code.
    pub fn has_code(&self, code: ErrorCode) -> bool {
        self.code() == Some(code.as_str())
    }

    /// The failure of a [`Remote`](super::Remote), which is the source of `Connect` or `Broken`.
    pub fn remote_failure(&self) -> Option<&Failure> {
        match self {
            Self::Connect { source, .. } => source.get_ref()?.downcast_ref(),
            Self::Broken { source } => source.downcast_ref(),
            _ => None,
        }
    }

    /// Converts the error to a [`Failure`] with a hint.
    pub(crate) fn failure(&self) -> Failure {
        if let Some(failure) = self.remote_failure() {
            return failure.clone();
        }
        let hint = match self {
            Self::Refused(refused) => return refused.clone(),
            Self::NotRunning { .. } => {
                "start it with `systemctl start overlayd`, or `overlayd agent &` as root; if its socket is elsewhere, \
                 set --socket or OVERLAYD_SOCKET"
            }
            Self::Denied { .. } => {
                "run this as root, or as a member of the group `overlayd` (which is as powerful as root)"
            }
            Self::Timeout { .. } | Self::Broken { .. } => {
                "check the agent with `overlayd status`, and read its log with `journalctl -u overlayd`"
            }
            Self::Answer { .. } => {
                "the agent and this command may be different versions: compare `overlayd --version` with `overlayd status`"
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
