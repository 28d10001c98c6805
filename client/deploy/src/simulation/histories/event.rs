//! The events of a history.

use super::stack::Setting;

/// A command, or something that happens to the cluster, which starts with managers h1, h2 and h3.
///
/// An impossible event is skipped, so every part of a history is a history too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// `up --save` or `stack deploy`, with `--prune` and `--switch-dialect`.
    Deploy(Vec<Setting>),
    /// `stack rollback`.
    Rollback,
    /// `stack rollback --to`, with the release that is this many before the current one.
    RollbackBy(usize),
    /// `service scale`.
    Scale(&'static str, u32),
    /// `stack rebalance`.
    Rebalance,
    /// `node drain --move --force`.
    Vacate(&'static str),
    /// `volume move` of this service to this node.
    MoveData(&'static str, &'static str),
    /// `service run`, of either project.
    RunOneOff(&'static str),
    /// `up --save` of the [second project](super::tools).
    DeployTools,
    /// `secret create --replace`, with this value.
    SetSecret(u32),
    /// `secret rm`.
    RemoveSecret,
    /// `stack rm`, without a fault and with all hosts up.
    Remove,
    /// The next command is killed at a step whose name has this text, after this many such steps.
    KillAt(&'static str, usize),
    /// As [`Event::KillAt`], but the step fails.
    ErrorAt(&'static str, usize),
    /// The service's oldest container crashes, and Docker restarts it.
    Crash(&'static str),
    /// The service's oldest container is unhealthy during the next command.
    Unhealthy(&'static str),
    /// `docker container prune` on all hosts that are up.
    Prune,
    HostFails(&'static str),
    HostReturns(&'static str),
    /// A manager joins by itself.
    HostJoins(&'static str),
    /// `node add --role manager`, without a fault.
    AddManager(&'static str),
    /// The host is switched off, and removed with `node rm`.
    HostRemoved(&'static str),
    /// `node drain`.
    Drain(&'static str),
    /// `node drain --undo`.
    Undrain(&'static str),
    /// The following commands run on this manager.
    UseManager(&'static str),
}

impl Event {
    /// Whether the command deploys a whole stack, whatever state it finds.
    pub(super) fn deploys_all(&self) -> bool {
        matches!(self, Self::Deploy(_) | Self::Rollback | Self::RollbackBy(_))
    }

    /// Whether the command sets the version and the replica count of a service.
    pub(super) fn deploys(&self, key: &str) -> bool {
        self.deploys_all() || matches!(self, Self::Scale(scaled, _) if *scaled == key)
    }

    /// The Rust expression for the event.
    pub(super) fn source(&self) -> String {
        match self {
            Self::Deploy(settings) => format!("Deploy(vec!{settings:?})"),
            other => format!("{other:?}"),
        }
    }
}
