//! The commands that have deployed a project. Records encode fields and variants by position.

use serde::{Deserialize, Serialize};

/// One execution of a command that deploys a project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// A random number that identifies the run.
    pub id: u32,
    /// What the command does.
    pub operation: RunOperation,
    /// When it began.
    pub started_unix_seconds: u64,
    /// Who ran it, as `USER@NODE`. It is unknown until the run has a plan.
    pub author: Option<String>,
    /// The number of the release that was current before the run.
    pub source: Option<u32>,
    /// The number of the release that it deploys. A failed run's new number is used again.
    pub target: Option<u32>,
    /// The digest of the release that it adds, until a run has deployed all of that release.
    pub unfinished_release: Option<String>,
    /// How far it got.
    pub outcome: RunOutcome,
}

/// What a run does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RunOperation {
    /// `overlayd up` or `stack deploy`.
    #[default]
    Deploy,
    /// `overlayd stack rollback`.
    Rollback,
    /// `overlayd service scale`.
    Scale,
    /// `overlayd service update`, or `service restart`, which has no target.
    Update,
    /// `overlayd stack rebalance`, `node drain --move` or `volume move`.
    Move,
}

impl RunOperation {
    /// The operation's name, as in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Deploy => "deploy",
            Self::Rollback => "rollback",
            Self::Scale => "scale",
            Self::Update => "update",
            Self::Move => "move",
        }
    }
}

/// How far a run got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RunOutcome {
    /// It is in progress or was interrupted, and has changed nothing.
    #[default]
    Preparing,
    /// It is in progress or was interrupted, and may have made changes.
    Running,
    /// It finished.
    Succeeded,
    /// It failed before any change.
    Aborted,
    /// It failed, and undid its changes.
    RolledBack,
    /// It failed, and some of its changes may remain.
    Failed,
}

impl RunOutcome {
    /// The outcome in words, for people.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Preparing => "interrupted or in progress, with no change",
            Self::Running => "interrupted or in progress",
            Self::Succeeded => "succeeded",
            Self::Aborted => "failed before any change",
            Self::RolledBack => "failed and rolled back",
            Self::Failed => "failed and not fully rolled back",
        }
    }
}
