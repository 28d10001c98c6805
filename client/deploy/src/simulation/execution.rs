//! Runs one command against the model.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use api::error::Failure;
use api::types::{Project, RemoveRequest, RunOperation};
use serde_json::Value;
use tokio::sync::{Notify, mpsc};
use tokio::task::LocalSet;
use tokio::time::sleep;

use super::applied::FilesInEffect;
use super::faults::{Fault, Steps};
use super::invariants::{Watch, unrestored};
use super::outcome::{Command, Outcome};
use super::project::File;
use super::sampling::sample;
use super::state::State;
use super::transport::Network;
use super::world::World;
use crate::agent::Fenced;
use crate::host::lease::with_leases;
use crate::model::ServiceName;
use crate::plan::one_off::BusyMounts;
use crate::run::cluster::Cluster;
use crate::run::down::remove_project;
use crate::run::history::load;
use crate::run::new_managers::supply_all;
use crate::run::recording::recorded;
use crate::run::restart::restart_services;
use crate::run::up::deploy;
use crate::run::{one_off, removal, retire, secrets};
use crate::{
    CreateOptions, MoveOptions, ObjectKind, OneOffOptions, Operation, Output, ReplicaSelector,
    ResolveImage, RestartOptions, SshOptions, StoredObject, Target, UpOptions,
};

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
    let mut steps = Steps::default();
    steps.fault = fault;
    let watch = Watch::new(state, command, file);
    let mut outcome = run_with(state, command, file, steps, Some(watch)).await;
    outcome.violations.extend(unrestored(state, &outcome));
    outcome.state.files = FilesInEffect::after(&outcome, file);
    outcome
}

/// As [`run`], for a test that has its own invariants.
pub(super) async fn run_unwatched(
    state: &State,
    command: Command,
    file: &Rc<File>,
    fault: Option<(usize, Fault)>,
) -> Outcome {
    let mut steps = Steps::default();
    steps.fault = fault;
    run_with(state, command, file, steps, None).await
}

/// Runs a command without a fault, and requires its success.
pub(super) async fn succeeds(state: &State, command: Command, file: &Rc<File>) -> Outcome {
    let outcome = run_unwatched(state, command, file, None).await;
    assert!(matches!(outcome.result, Some(Ok(()))), "{command:?}: {}", outcome.output);
    outcome
}

/// Runs a command without a fault, and requires that it fails with all `phrases` in its output
/// or its hint.
pub(super) async fn fails(
    state: &State,
    command: Command,
    file: &Rc<File>,
    phrases: &[&str],
) -> Outcome {
    let outcome = run_unwatched(state, command, file, None).await;
    let Some(Err(failure)) = &outcome.result else { panic!("{command:?}: {}", outcome.output) };
    let printed = format!("{}{}", outcome.output, failure.hint.as_deref().unwrap_or_default());
    for phrase in phrases {
        assert!(printed.contains(phrase), "no `{phrase}` in {printed}");
    }
    outcome
}

/// Requires that `up` reports no change, and starts no container.
pub(super) async fn assert_up_to_date(state: &State, file: &Rc<File>) {
    let again = succeeds(state, Command::Up, file).await;
    assert!(again.output.contains("shop is up to date"), "{}", again.output);
    assert_eq!(again.state.starts(), state.starts());
}

/// The faults that can strike a run. The default tier has a sample, of which half are kills.
pub(super) fn fault_points(outcome: &Outcome) -> Vec<(usize, Fault)> {
    let all = outcome.fault_points(&Fault::ALL).into_iter();
    let (kills, others): (Vec<_>, Vec<_>) = all.partition(|(_, fault)| *fault == Fault::Death);
    [sample(kills, 6), sample(others, 6)].concat()
}

/// The state after each kill of `command`. The default tier has a sample.
pub(super) async fn killed(state: &State, command: Command, file: &Rc<File>) -> Vec<State> {
    let whole = run_unwatched(state, command, file, None).await;
    let mut states = Vec::new();
    for kill in sample(whole.fault_points(&[Fault::Death]), 10) {
        states.push(run_unwatched(state, command, file, Some(kill)).await.state);
    }
    states
}

/// As [`run`]. Without `watch`, the outcome reports neither changes nor violated invariants.
pub(super) async fn run_with(
    state: &State,
    command: Command,
    file: &Rc<File>,
    steps: Steps,
    watch: Option<Watch>,
) -> Outcome {
    let (sender, arrivals) = mpsc::unbounded_channel();
    let world = Rc::new(World {
        file: file.clone(),
        agent_returns: Cell::default(),
        state: state.clone().into(),
        steps: steps.into(),
        watch: watch.map(RefCell::new),
        arrivals: sender,
        has_changed: Cell::default(),
        death: Notify::new(),
    });
    let output = RefCell::new(String::new());
    let print = |_, line: &str| output.borrow_mut().push_str(line);
    let execute = async {
        let agent = Fenced(&*world);
        let dialer = Rc::new(Network::new(&world));
        let cluster = Cluster::through(&agent, dialer, &file.input.stack.project, Output(&print));
        Box::pin(execute(&cluster, command, file, state)).await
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
            world.check();
            result
        })
        .await;
    let mut output = output.take();
    if let Some(Err(failure)) = &result {
        output.push_str(&format!("error: {failure}\n"));
    }
    if let Some(watch) = &world.watch {
        violations.extend(watch.borrow().violations(&output));
    }
    let (steps, state) = (world.steps.take().taken, world.state.borrow().clone());
    Outcome { result, output, steps, state, has_changed: world.has_changed.get(), violations }
}

/// Runs `command` with the flags that `state` has.
async fn execute(
    cluster: &Cluster<'_>,
    command: Command,
    file: &File,
    state: &State,
) -> Result<(), Failure> {
    let skipped = state.skipped.into_iter().map(str::to_owned).collect();
    let ssh = SshOptions { skipped, ..SshOptions::default() };
    let input = &file.input;
    let store = cluster.for_project(Project::STORE);
    let web = "web".to_owned();
    let ignore_quorum = state.ignores_quorum;
    let mut removal = RemoveRequest { project: "shop".into(), ..RemoveRequest::default() };
    let options = UpOptions {
        ssh: Some(ssh.clone()),
        services: state.selected.clone(),
        start_empty: state.start_empty.clone(),
        ignore_quorum,
        lift_restrictions: state.lifts_restrictions,
        dry_run: state.is_dry_run,
        save: matches!(command, Command::Save | Command::Switch),
        rerun: matches!(command, Command::Rerun(_)),
        switch_dialect: command == Command::Switch,
        // The model has no registry, and a Swarm file has no `pull_policy`.
        resolve_image: if file.is_swarm() { ResolveImage::Never } else { ResolveImage::Always },
        ..UpOptions::default()
    };
    let operation = match command {
        Command::Up | Command::Save | Command::Switch => {
            return deploy_files(cluster, file, &ssh, &options).await;
        }
        Command::Rollout => {
            let local = UpOptions { ssh: None, ..options };
            return deploy(cluster, input, &local).await.map(drop);
        }
        Command::Down => {
            removal.networks.extend(input.request.networks.iter().map(|own| own.name.clone()));
            return remove_project(cluster, Some(&input.stack), removal, &ssh).await;
        }
        Command::Remove => return remove_project(cluster, None, removal, &ssh).await,
        Command::Restart => {
            let services = Vec::from_iter(
                input.stack.startup.deploy.keys().next_back().map(|key| (key.clone(), None)),
            );
            return restart_services(
                cluster,
                &RestartOptions { ssh, services, timeout: None, ignore_quorum },
            )
            .await;
        }
        Command::RestartReplica(name) => {
            let parsed = ReplicaSelector::parse(name, |_| Some("shop_web"));
            let services = vec![(web, parsed.map(|(_, selector)| selector))];
            return restart_services(
                cluster,
                &RestartOptions { ssh, services, timeout: None, ignore_quorum },
            )
            .await;
        }
        Command::Rollback(number) => Operation::Rollback(number),
        Command::Scale => Operation::Scale([(web, file.replicas("web"))].into()),
        Command::ScaleTo(key, count) => Operation::Scale([(key.into(), count)].into()),
        Command::SetImage => {
            Operation::SetImage { service: web, image: file.image("web").into(), replicas: None }
        }
        Command::Rerun(key) => Operation::Redeploy(key.into()),
        Command::RemoveService(key) => {
            return removal::remove(cluster, &[ServiceName::new(key)].into(), &ssh).await;
        }
        Command::Rebalance => Operation::Rebalance,
        Command::Vacate => Operation::Vacate("h2".into()),
        Command::VacateNode(node) => Operation::Vacate(node.into()),
        Command::MoveData(key, node) | Command::AdoptData(key, node) => {
            Operation::MoveData(MoveOptions {
                subject: format!("shop_{key}"),
                to: node.into(),
                adopts: matches!(command, Command::AdoptData(..)),
                ..MoveOptions::default()
            })
        }
        Command::MoveDataFrom(key, from, to) => Operation::MoveData(MoveOptions {
            subject: format!("shop_{key}"),
            from: Some(from.into()),
            to: to.into(),
            adopts: false,
        }),
        Command::RunOneOff(key) => {
            let target = Target {
                project: input.stack.project.clone(),
                service: key.into(),
                replica: None,
                node: None,
                ssh,
            };
            let is_database = matches!(key, "db" | "queue" | "uploads");
            let busy_mounts = if is_database { BusyMounts::Mount } else { BusyMounts::Unstated };
            let options = OneOffOptions { busy_mounts, ..OneOffOptions::default() };
            let code = one_off::run(cluster, &target, &options).await?;
            return if code == 0 { Ok(()) } else { Err(Failure::new(format!("exit {code}"))) };
        }
        Command::SetSecret(name, value) => {
            let value = value.to_string();
            let new = StoredObject::new(ObjectKind::Secret, name, [].into(), value.as_bytes())?;
            let options = CreateOptions { replaces: true, discards_lost: false };
            return secrets::create(&store, &ssh, new, options).await;
        }
        Command::RemoveSecret(name) => {
            let results = secrets::remove(&store, &ssh, ObjectKind::Secret, &[name.into()]).await?;
            return results.into_iter().collect();
        }
        Command::SupplyManager(node) => {
            return supply_all(&store, &[node.into()].into(), &ssh).await;
        }
        Command::ClearNode(node) => return retire::clear(cluster, node, &ssh).await,
    };
    recorded(cluster, (&operation).into(), &options, async |options| {
        deploy(cluster, &load(cluster, operation, &ssh).await?, &options).await.map(drop)
    })
    .await
}

/// Deploys a file with its stored secrets, as the CLI does.
async fn deploy_files(
    cluster: &Cluster<'_>,
    file: &File,
    ssh: &SshOptions,
    options: &UpOptions,
) -> Result<(), Failure> {
    if file.input.stack.startup.missing_externals.is_empty() {
        return deploy(cluster, &file.input, options).await.map(drop);
    }
    recorded(cluster, RunOperation::Deploy, options, async |options| {
        let mut input = file.new_input();
        let store = cluster.for_project(Project::STORE);
        let supply = Box::pin(secrets::supply(&store, ssh, &mut input, false));
        with_leases(Output(&|_, _| ()), supply).await?;
        if !input.stack.startup.missing_externals.is_empty() {
            return Err(Failure::new("a secret is missing"));
        }
        deploy(cluster, &input, &options).await.map(drop)
    })
    .await
}
