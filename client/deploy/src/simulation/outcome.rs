//! A command, and what it did.

use std::collections::BTreeSet;

use api::error::Failure;

use super::faults::Fault;
use super::state::State;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// `up --prune`.
    Up,
    /// `up --prune --save`, or `stack deploy --prune` for a Swarm file.
    Save,
    /// As [`Command::Save`], with `--switch-dialect`.
    Switch,
    Rollout,
    Down,
    /// `stack rm`. It and the following commands do not get the file, which says what they must leave.
    Remove,
    /// `service restart` of the file's last service.
    Restart,
    /// `service restart` of this replica of `web`.
    RestartReplica(&'static str),
    Rollback(Option<u32>),
    /// `service scale` of `web`.
    Scale,
    /// `service scale` of this service.
    ScaleTo(&'static str, u32),
    /// `service update --image` of `web`.
    SetImage,
    /// `service update --force` of this job.
    Rerun(&'static str),
    /// `service rm` of this service.
    RemoveService(&'static str),
    Rebalance,
    /// `node drain --move` of h2.
    Vacate,
    /// `node drain --move` of this node.
    VacateNode(&'static str),
    /// `volume move` of this service to this node.
    MoveData(&'static str, &'static str),
    /// `volume move` of this service, from the first node to the second.
    MoveDataFrom(&'static str, &'static str, &'static str),
    /// As [`Command::MoveData`], with `--adopt`.
    AdoptData(&'static str, &'static str),
    /// The part of `node retire` that follows the drain.
    ClearNode(&'static str),
    /// `service run` of this service.
    RunOneOff(&'static str),
    /// `secret create --replace` with this name, and this number as the value.
    SetSecret(&'static str, u32),
    /// `secret rm` of this name.
    RemoveSecret(&'static str),
    /// The part of `node add --role manager` that follows the join of this node.
    SupplyManager(&'static str),
}

impl Command {
    pub(super) fn removes(self) -> bool {
        matches!(self, Self::Down | Self::Remove)
    }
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

impl Outcome {
    /// The services for which a refusal asks for `--start-empty`.
    pub(super) fn services_without_data(&self) -> BTreeSet<String> {
        let Some(Err(Failure { hint: Some(hint), .. })) = &self.result else {
            return BTreeSet::new();
        };
        let values = hint.split("--start-empty ").skip(1);
        values.filter_map(|value| value.split([' ', '`']).next()).map(str::to_owned).collect()
    }
}
