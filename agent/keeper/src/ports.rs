//! Host ports that the keeper reserves, and the reasons why a reservation can fail.

use std::fmt;

pub use keeper_types::HostPort;

/// Why a published port is not held here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HoldFailure {
    /// Another process uses it.
    Taken {
        /// Process name and pid: `nginx (pid 123)`.
        by: String,
    },
    /// Binding it or passing it to the keeper failed. A retry may succeed.
    Failed {
        /// The error from the kernel or the keeper.
        error: String,
    },
}

impl fmt::Display for HoldFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Taken { by } => write!(f, "taken by {by}"),
            Self::Failed { error } => write!(f, "cannot be reserved: {error}"),
        }
    }
}
