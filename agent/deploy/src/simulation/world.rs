//! Runs one command against the model.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::rc::Rc;
use std::time::Duration;

use api::error::Failure;
use api::types::RemoveRequest;
use tokio::sync::{Notify, mpsc};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::docker::{Container, Docker};
use super::faults::{Fault, Step, Steps};
use super::invariants::Watch;
use super::project::File;
use super::state::{LAG, State};
use super::transport::Network;
use crate::agent::Fenced;
use crate::run::cluster::Cluster;
use crate::run::down::remove_project;
use crate::run::up::deploy;
use crate::supervisor::supervise;
use crate::{Output, SshOptions, UpOptions};

/// The longest that a command may take, whatever its fault.
const TIME_LIMIT: Duration = Duration::from_secs(30 * 60);
/// The time after a command in which scripts end, containers start and records spread.
const QUIET_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// `up --prune`.
    Up,
    Down,
}

/// The cluster during one command.
pub(super) struct World {
    pub(super) file: Rc<File>,
    /// When the agent responds again, if it was stopped.
    pub(super) agent_returns: Cell<Option<Instant>>,
    state: RefCell<State>,
    steps: RefCell<Steps>,
    watch: RefCell<Watch>,
    /// The times at which changes reach the other hosts.
    arrivals: mpsc::UnboundedSender<Instant>,
    has_changed: Cell<bool>,
    death: Notify,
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

impl World {
    /// Counts a step. Returns the fault that its caller must carry out.
    pub(super) fn step(&self, step: Step) -> Option<Fault> {
        let fault = {
            let state = self.state.borrow();
            let can_prune = state.containers().any(|(_, any)| !any.is_active(Instant::now()));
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
        let before = revision(&state);
        let result = action(&mut state);
        if revision(&state) != before {
            self.has_changed.set(true);
            self.watch.borrow_mut().check(&state);
            self.arrivals.send(Instant::now() + LAG).expect("the watcher runs");
        }
        result
    }

    async fn follow_arrivals(self: Rc<Self>, mut arrivals: mpsc::UnboundedReceiver<Instant>) {
        while let Some(time) = arrivals.recv().await {
            sleep_until(time).await;
            self.act(|state| self.watch.borrow_mut().check(state));
        }
    }
}

/// Runs the real executor on a copy of `state`. The clock must be paused.
pub(super) async fn run(
    state: &State,
    command: Command,
    file: &Rc<File>,
    fault: Option<(usize, Fault)>,
) -> Outcome {
    let ((sender, arrivals), mut steps) = (mpsc::unbounded_channel(), Steps::default());
    steps.fault = fault;
    let world = Rc::new(World {
        file: file.clone(),
        agent_returns: Cell::default(),
        state: state.clone().into(),
        steps: steps.into(),
        watch: Watch::new(state, command, file).into(),
        arrivals: sender,
        has_changed: Cell::default(),
        death: Notify::new(),
    });
    let output = RefCell::new(String::new());
    let print = |_, line: &str| output.borrow_mut().push_str(line);
    let execute = async {
        let agent = Fenced(&*world);
        let dialer = Rc::new(Network::new(&world));
        let cluster = Cluster::through(&agent, dialer, "shop", Output(&print));
        let (input, ssh) = (&file.input, SshOptions::default());
        if command == Command::Down {
            let networks = input.request.networks.iter().map(|network| network.name.clone());
            let (project, networks) = ("shop".to_owned(), networks.collect());
            let request = RemoveRequest { project, networks, ..RemoveRequest::default() };
            return remove_project(&cluster, &input.stack, request, &ssh).await;
        }
        let (ssh, services) = (Some(ssh), BTreeSet::new());
        let options = UpOptions { ssh, services, dry_run: false, build: false, timeout: None };
        deploy(&cluster, input, &options).await
    };
    let tasks = LocalSet::new();
    tasks.spawn_local(world.clone().follow_arrivals(arrivals));
    let mut violations = BTreeSet::new();
    let result = tasks
        .run_until(async {
            // cancel-safe: dropping the command is the death of the deployer
            let result = tokio::select! {
                biased;
                () = world.death.notified() => None,
                result = Box::pin(supervise(Output(&print), execute)) => Some(result),
                () = sleep(TIME_LIMIT) => {
                    violations.insert("the command does not end".to_owned());
                    None
                }
            };
            sleep(QUIET_TIME).await;
            world.act(|state| world.watch.borrow_mut().check(state));
            result
        })
        .await;
    let mut output = output.take();
    if let Some(Err(failure)) = &result {
        output.push_str(&format!("error: {failure}\n"));
    }
    violations.extend(world.watch.borrow().violations(&output));
    let (steps, state) = (world.steps.take().taken, world.state.borrow().clone());
    Outcome { result, output, steps, state, has_changed: world.has_changed.get(), violations }
}

/// A number that differs whenever a command has changed the state.
fn revision(state: &State) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.writes().hash(&mut hasher);
    for host in state.hosts.values() {
        (host.has_image, host.copies.len(), host.snapshots.len()).hash(&mut hasher);
        for container in &host.containers {
            let Container { name, restart_policy, started, stopped, .. } = container;
            (name, restart_policy, started, stopped, container.drains.len()).hash(&mut hasher);
        }
    }
    hasher.finish()
}
