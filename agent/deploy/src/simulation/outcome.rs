//! A command, and what it did.

use std::collections::BTreeSet;

use api::error::Failure;

use super::faults::Fault;
use super::state::State;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// `up --prune`.
    Up,
    Down,
}

/// What a command did.
pub(super) struct Outcome {
    /// The result, or `None` if the deployer died.
    pub(super) result: Option<Result<(), Failure>>,
    pub(super) output: String,
    pub(super) steps: Vec<(String, Vec<Fault>)>,
    pub(super) state: State,
    pub(super) has_changed: bool,
    pub(super) violations: BTreeSet<String>,
}
