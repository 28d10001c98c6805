//! The recent deployments of a project, and their outcomes.

use serde::{Deserialize, Serialize};
use types::runs::Run;

/// The recent runs of a project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHistory {
    /// A number that rises with each change. A request gives the revision that it replaces.
    pub revision: u64,
    /// The runs, oldest first. There are at most 16.
    pub runs: Vec<Run>,
}

impl RunHistory {
    /// The most runs that a project keeps.
    pub const MAX_RUNS: usize = 16;
    /// The longest `author` of a run.
    pub const MAX_AUTHOR_BYTES: usize = 128;
}
