//! The recent deployments of a project, and their outcomes.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use types::runs::Run;

/// The recent runs of a project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHistory {
    /// A number that rises with each change. A request gives the revision that it replaces.
    pub revision: u64,
    /// The runs, oldest first. There are at most 16.
    pub runs: Vec<Run>,
    /// The `overlayd volume move` command that has begun to move each service, by its name within
    /// the project. While there is one, every request raises the revision, and a move counts as
    /// interrupted after 20 s without a request. They are stored from protocol level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unfinished_moves: BTreeMap<String, String>,
}

impl RunHistory {
    /// The most runs that a project keeps.
    pub const MAX_RUNS: usize = 16;
    /// The longest `author` of a run.
    pub const MAX_AUTHOR_BYTES: usize = 128;
    /// How often a running move repeats its request.
    pub const MOVE_RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
}
