//! The modelled cluster while a command runs: it counts the steps, and watches the invariants.

use std::cell::{Cell, RefCell};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::rc::Rc;

use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until};

use super::docker::{Container, Docker};
use super::faults::{Fault, Step, Steps};
use super::invariants::Watch;
use super::project::File;
use super::state::{LAG, State};

/// The cluster during one command.
pub(super) struct World {
    pub(super) file: Rc<File>,
    /// When the agent responds again, if it was stopped.
    pub(super) agent_returns: Cell<Option<Instant>>,
    pub(super) state: RefCell<State>,
    pub(super) steps: RefCell<Steps>,
    /// `None` if the test checks only the state after the command, which is much faster.
    pub(super) watch: Option<RefCell<Watch>>,
    /// The times at which changes reach the other hosts.
    pub(super) arrivals: mpsc::UnboundedSender<Instant>,
    pub(super) has_changed: Cell<bool>,
    pub(super) death: Notify,
}

impl World {
    /// Counts a step. Returns the fault that its caller must carry out.
    pub(super) fn step(&self, step: Step) -> Option<Fault> {
        if !step.name.contains(self.steps.borrow().filter) {
            return None;
        }
        let fault = {
            let state = self.state.borrow();
            let can_prune =
                state.containers().any(|(_, container)| !container.is_active(Instant::now()));
            self.steps.borrow_mut().next(step, revision(&state), can_prune)
        };
        match fault {
            Some(Fault::Death) => self.death.notify_one(),
            Some(Fault::Prune) => self.act(|state| {
                state.hosts.values_mut().for_each(Docker::prune);
            }),
            _ => {}
        }
        fault
    }

    /// Reads or changes the state. The invariants are checked now, and when a change has spread.
    pub(super) fn act<T>(&self, action: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.borrow_mut();
        state.maintain();
        let Some(watch) = &self.watch else { return action(&mut state) };
        let before = revision(&state);
        let result = action(&mut state);
        if revision(&state) != before {
            self.has_changed.set(true);
            watch.borrow_mut().check(&state);
            self.arrivals.send(Instant::now() + LAG).expect("the watcher runs");
        }
        result
    }

    /// Lets the agents act, and checks the invariants.
    pub(super) fn check(&self) {
        self.act(|state| {
            if let Some(watch) = &self.watch {
                watch.borrow_mut().check(state);
            }
        });
    }

    pub(super) async fn follow_arrivals(
        self: Rc<Self>,
        mut arrivals: mpsc::UnboundedReceiver<Instant>,
    ) {
        while let Some(time) = arrivals.recv().await {
            sleep_until(time).await;
            self.check();
        }
    }
}

/// A number that differs whenever a command has changed the state.
fn revision(state: &State) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.writes().hash(&mut hasher);
    for host in state.hosts.values() {
        (host.has_image, host.copies.len(), host.snapshots.len()).hash(&mut hasher);
        (&host.release_tags, host.releases.len()).hash(&mut hasher);
        for container in &host.containers {
            let Container { name, restart_policy, started, stopped, .. } = container;
            (name, restart_policy, started, stopped, container.drains.len()).hash(&mut hasher);
        }
    }
    hasher.finish()
}
