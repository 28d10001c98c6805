//! Runs one command against the model.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use api::types::RemoveRequest;
use serde_json::Value;
use tokio::sync::{Notify, mpsc};
use tokio::task::LocalSet;
use tokio::time::sleep;

use super::faults::{Fault, Steps};
use super::invariants::Watch;
use super::outcome::{Command, Outcome};
use super::project::File;
use super::state::State;
use super::transport::Network;
use super::world::World;
use crate::agent::Fenced;
use crate::host::lease::with_leases;
use crate::run::cluster::Cluster;
use crate::run::down::remove_project;
use crate::run::up::deploy;
use crate::{Output, SshOptions, UpOptions};

/// The longest that a command may take, whatever its fault.
const TIME_LIMIT: Duration = Duration::from_secs(30 * 60);
/// The time after a command in which scripts end, containers start and records spread.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// Deploys `file` without a fault.
pub(super) async fn up(state: &State, file: Value) -> Outcome {
    run(state, Command::Up, &File::new(file), None).await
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
        let skipped = state.skipped.into_iter().map(str::to_owned).collect();
        let (input, ssh) = (&file.input, SshOptions { skipped, ..SshOptions::default() });
        if command == Command::Down {
            let networks = input.request.networks.iter().map(|network| network.name.clone());
            let (project, networks) = ("shop".to_owned(), networks.collect());
            let request = RemoveRequest { project, networks, ..RemoveRequest::default() };
            return remove_project(&cluster, &input.stack, request, &ssh).await;
        }
        let (ssh, services) = (Some(ssh), BTreeSet::new());
        let options = UpOptions { ssh, services, ..UpOptions::default() };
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
                result = Box::pin(with_leases(Output(&print), execute)) => Some(result),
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
