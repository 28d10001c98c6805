//! Ports of the host, as they are held.

use std::fmt;

pub use keeper_types::HostPort;

/// Why a published port is not held here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotHeld {
    /// Somebody has it.
    Taken {
        /// Process name and pid: `nginx (pid 123)`.
        by: String,
    },
    /// It may succeed the next time.
    Failed {
        /// What the kernel or the keeper says.
        error: String,
    },
}

impl fmt::Display for NotHeld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Taken { by } => write!(f, "taken by {by}"),
            Self::Failed { error } => write!(f, "cannot be held: {error}"),
        }
    }
}
