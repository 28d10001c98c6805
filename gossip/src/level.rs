//! Protocol levels: one number that says which formats and features a build understands.
//!
//! Each node announces the highest level that it supports, in its facts and in the TLS handshake.
//! The cluster has a level too, which only rises. A node writes nothing that needs more than the
//! cluster's level, so every build at that level can still be a member. A build below the cluster's
//! level is refused.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A protocol level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Level(pub u16);

impl Level {
    /// The history of deployments: their runs, their completed jobs and the age of their data. Also
    /// the hub and `prefer_same`.
    pub const HISTORY: Self = Self(6);
    /// Trusted ranges: traffic between two hosts is encrypted unless both addresses are trusted.
    /// Also a second hub, another subnet pool, and the stored secrets that a deployment uses.
    pub const PATHS: Self = Self(7);
    /// The lowest level that this build supports. A cluster with a lower [`ClusterLevel`], or with
    /// none, is treated as being at this level.
    pub const LOWEST: Self = Self::HISTORY;
    /// The highest level that this build supports.
    pub const CURRENT: Self = Self::PATHS;

    /// Whether a connection that was negotiated at this level is refused in a cluster at level
    /// `cluster`.
    pub(crate) fn is_outdated_in(self, cluster: Self) -> bool {
        // Cap the required level, because no connection is negotiated above this build's own level.
        self < cluster.min(Self::CURRENT)
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A lower bound on the cluster's level. Key: empty.
///
/// The highest recorded level applies. Every manager repeats it in its own log, so that the level
/// survives the removal of the manager that raised it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterLevel {
    /// The level.
    pub level: Level,
}
