//! The record of a project's recent deployments and their outcomes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::runs::Run;

use super::codec::revision;
use super::{Body, Kind};
use crate::extension::extension;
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
    /// The command that has begun to move each service's volumes, by the service's key.
    #[serde(skip)]
    pub unfinished_moves: BTreeMap<String, String>,
}

extension!(RunHistory, tagged: [2 => unfinished_moves since Level::PATHS]);

impl Body for RunHistory {
    const KIND: Kind = Kind::RunHistory;

    fn key(&self) -> Vec<u8> {
        self.project.as_bytes().to_vec()
    }

    revision!();
}
