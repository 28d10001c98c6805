//! The record of a project's recent deployments and their outcomes.

use serde::{Deserialize, Serialize};
use types::runs::Run;

use super::codec::{body, revision};
use crate::level::Level;

/// The recent runs of a project. Key: its name. The highest (revision, HLC, NodeId) wins.
///
/// Commands write it without the project's lock. As a part of [`Project`](super::Project), it could
/// therefore overwrite the list of releases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHistory {
    /// The project's name.
    pub project: String,
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// The runs, oldest first.
    pub runs: Vec<Run>,
}

body!(
    RunHistory,
    RunHistory,
    |this| this.project.as_bytes().to_vec(),
    revision!();
    fn level(&self) -> Level {
        Level::HISTORY
    }
);
