//! The faults, and the numbering of the steps at which they can strike.

use std::collections::BTreeSet;

/// What goes wrong at one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The step fails without an effect.
    Error,
    /// The step takes effect, but is reported as failed.
    LostReply,
    /// The step never returns.
    Hang,
    /// The SSH connection drops or the agent restarts, and the step takes effect.
    Drop,
    /// As [`Fault::Drop`], but the host or the agent stays unreachable.
    Outage,
    /// The deployer is killed. Scripts that have started run to their end.
    Death,
    /// `docker container prune` runs on all hosts just before the step.
    Prune,
}

impl Fault {
    pub(super) const ALL: [Self; 7] = [
        Self::Error,
        Self::LostReply,
        Self::Hang,
        Self::Drop,
        Self::Outage,
        Self::Death,
        Self::Prune,
    ];
}

/// A call to a host or to the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) name: String,
    /// Whether it may change something.
    pub(super) is_write: bool,
    /// Whether it has a connection that can drop. A script on the deployer's host has none.
    pub(super) is_connected: bool,
}

impl Step {
    /// The faults that differ in their effect. A read without a reply is an error, and a death
    /// during a read leaves what the previous write has left.
    fn faults(&self, can_prune: bool) -> Vec<Fault> {
        let mut faults = vec![Fault::Error, Fault::Hang];
        faults.extend([Fault::LostReply, Fault::Death].into_iter().filter(|_| self.is_write));
        faults.extend([Fault::Drop, Fault::Outage].into_iter().filter(|_| self.is_connected));
        if can_prune {
            faults.push(Fault::Prune);
        }
        faults
    }
}

/// Numbers the steps of a run. A poll counts once, until the state changes.
#[derive(Default)]
pub(super) struct Steps {
    /// The fault, and the number of its step.
    pub(super) fault: Option<(usize, Fault)>,
    /// Only the steps whose names contain this text are numbered.
    pub(super) filter: &'static str,
    /// The name of each step so far, with the faults that can strike it.
    pub(super) taken: Vec<(String, Vec<Fault>)>,
    seen: BTreeSet<(u64, String)>,
}

impl Steps {
    /// Counts a step in the state with this `revision`, and returns its fault.
    pub(super) fn next(&mut self, step: Step, revision: u64, can_prune: bool) -> Option<Fault> {
        if !self.seen.insert((revision, step.name.clone())) {
            return None;
        }
        let faults = step.faults(can_prune);
        self.taken.push((step.name, faults));
        self.fault.filter(|(number, _)| number + 1 == self.taken.len()).map(|(_, fault)| fault)
    }
}
