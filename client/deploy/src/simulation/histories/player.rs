//! Plays a history on the model, and shows each result to the oracle.

use std::collections::BTreeSet;
use std::fmt;
use std::mem::replace;
use std::rc::Rc;
use std::time::Duration;

use api::types::ServiceRequest;
use gossip::Level;
use tokio::time::{Instant, sleep};

use super::clients::{self, Clients};
use super::event::Event;
use super::observation::{Exit, Observation, Task};
use super::oracle::{Oracle, Run, Verdict, Violation};
use super::stack::{SECRET, Stack};
use super::{hosts, tools};
use crate::simulation::docker::{Behaviour, Docker};
use crate::simulation::execution::{run_unwatched, run_with};
use crate::simulation::faults::{Fault, Steps};
use crate::simulation::outcome::{Command, Outcome};
use crate::simulation::project::File;
use crate::simulation::state::State;
use crate::simulation::with_paused_clock;

/// The time after an event in which containers start and records spread.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// A history up to its first violation.
#[derive(Default)]
pub(super) struct Playback {
    /// The events that were possible.
    pub(super) events: Vec<Event>,
    pub(super) exits: Vec<Exit>,
    pub(super) violation: Option<Violation>,
    /// The output of the commands, and what ran after each event.
    transcript: String,
}

struct Player {
    state: State,
    oracle: Oracle,
    clients: Clients,
    /// What goes wrong in the next command.
    disturbance: Option<Event>,
    observed_at: Instant,
    playback: Playback,
}

pub(super) fn play(events: &[Event]) -> Playback {
    with_paused_clock(async {
        let mut state = State::new();
        state.level = Level::CURRENT.0;
        state.has_shared_directory = true;
        state.hosts.insert("h3", Docker::default());
        let mut player = Player {
            state,
            oracle: Oracle::default(),
            clients: Clients::default(),
            disturbance: None,
            observed_at: Instant::now(),
            playback: Playback::default(),
        };
        for event in events {
            let Some(verdict) = player.play(event).await else { continue };
            player.playback.events.push(event.clone());
            if let Err(violation) = verdict {
                player.playback.violation = Some(violation);
                break;
            }
        }
        player.playback
    })
}

impl Player {
    /// Returns `None` if the event is impossible.
    async fn play(&mut self, event: &Event) -> Option<Verdict> {
        let command = match *event {
            Event::Deploy(_) => Command::Switch,
            Event::Rollback => Command::Rollback(None),
            Event::RollbackBy(age) => {
                let release = self.state.records().project.releases.iter().nth_back(age)?;
                Command::Rollback(Some(release.number))
            }
            Event::Scale(key, count) => Command::ScaleTo(key, count),
            Event::Rebalance => Command::Rebalance,
            Event::RunOneOff(key) => return self.run_aside(event, Command::RunOneOff(key)).await,
            Event::DeployTools => return self.run_aside(event, Command::Save).await,
            Event::SetSecret(value) => {
                return self.run_aside(event, Command::SetSecret(SECRET, value)).await;
            }
            Event::RemoveSecret => {
                return self.run_aside(event, Command::RemoveSecret(SECRET)).await;
            }
            Event::Remove if self.state.down.is_empty() && self.disturbance.is_none() => {
                Command::Remove
            }
            Event::Vacate(node) if hosts::can_drain(&self.state, node) => Command::VacateNode(node),
            Event::MoveData(key, node)
                if self.state.hosts.contains_key(node) && self.oracle.can_move(key, node) =>
            {
                Command::MoveData(key, node)
            }
            Event::KillAt(..) | Event::ErrorAt(..) | Event::Unhealthy(_) => {
                self.disturbance = Some(event.clone());
                return Some(Ok(()));
            }
            _ => {
                hosts::apply(&mut self.state, event)?;
                hosts::fail_over(&mut self.state);
                let output = match *event {
                    Event::AddManager(node) => self.supply_manager(node).await,
                    _ => String::new(),
                };
                let observation = self.observe(event, &output).await;
                return Some(self.oracle.judge_incident(event, observation));
            }
        };
        let verdict = self.run(event, command).await?;
        if verdict.is_err() || self.state.start_empty.is_empty() {
            return Some(verdict);
        }
        // The user follows the refusal's hint.
        self.run(event, command).await
    }

    async fn run(&mut self, event: &Event, command: Command) -> Option<Verdict> {
        let target = self.oracle.target(event);
        let file = target.unwrap_or_else(|| Stack::new(&[])).file();
        let is_edit = !event.deploys_all() && *event != Event::Remove;
        if is_edit && !has_definitions(&self.state, &file) {
            return None;
        }
        let (outcome, disturbance) = self.run_disturbed(command, &file).await;
        let exit = Exit::new(&outcome);
        let without_data = outcome.services_without_data();
        self.playback.exits.push(exit);
        let has_saved = matches!(exit, Exit::Succeeded | Exit::PartlyDeployed)
            || matches!(exit, Exit::Killed | Exit::Unfinished)
                && disturbance.is_some()
                && outcome.state.records().project.releases
                    != self.state.records().project.releases;
        self.state = outcome.state;
        self.heal();
        if let (Event::Vacate(node), Exit::Succeeded) = (event, exit) {
            self.state.drained.insert(node);
        }
        // After a killed update, the agents wait for 10 min, and the next command comes sooner.
        if !self.state.records().is_updating("web") {
            hosts::fail_over(&mut self.state);
        }
        let output = &outcome.output;
        let observation = self.observe(event, &format!("{output}{exit:?}\n")).await;
        let start_empty = replace(&mut self.state.start_empty, without_data.clone());
        let run = Run { event, disturbance, exit, has_saved, output, start_empty, without_data };
        Some(self.oracle.judge_command(&run, observation))
    }

    /// Runs a command that must leave the first project's replicas and releases as they are.
    async fn run_aside(&mut self, event: &Event, command: Command) -> Option<Verdict> {
        let file = match *event {
            Event::DeployTools => tools::file(),
            Event::RunOneOff(key) if tools::SERVICES.contains(&key) => {
                self.state.records().project_named(tools::PROJECT)?;
                tools::file()
            }
            _ => Stack::new(&[]).file(),
        };
        let (outcome, disturbance) = self.run_disturbed(command, &file).await;
        let exit = Exit::new(&outcome);
        self.playback.exits.push(exit);
        self.state = outcome.state;
        self.heal();
        let task = match *event {
            Event::RunOneOff(key) => self.finish_task(key, exit),
            _ => None,
        };
        let output = &outcome.output;
        let observation = self.observe(event, &format!("{output}{exit:?}\n")).await;
        let run = Run {
            event,
            disturbance,
            exit,
            has_saved: false,
            output,
            start_empty: BTreeSet::new(),
            without_data: BTreeSet::new(),
        };
        Some(self.oracle.judge_aside(&run, Observation { task, ..observation }))
    }

    /// Runs a command with the pending disturbance, and returns that one if it has struck.
    async fn run_disturbed(
        &mut self,
        command: Command,
        file: &Rc<File>,
    ) -> (Outcome, Option<Event>) {
        // The user updates the databases although a host is down, which puts their data at risk.
        self.state.ignores_quorum = !self.state.down.is_empty();
        let disturbance = self.disturbance.take();
        let steps = self.disturb(disturbance.as_ref());
        let fault = steps.fault;
        let outcome = run_with(&self.state, command, file, steps, None).await;
        let has_struck = fault.is_none_or(|(number, _)| number < outcome.steps.len());
        (outcome, disturbance.filter(|_| has_struck))
    }

    /// Does the work of the one-off container, if one has started.
    fn finish_task(&mut self, service: &'static str, exit: Exit) -> Option<Task> {
        let mut hosts = self.state.hosts.iter_mut();
        let (&node, host) = hosts.find(|(_, host)| !host.one_off_runs.is_empty())?;
        let mounts = host.one_off_runs.pop()?;
        let volume = mounts.volumes.get("/data");
        let written = volume.filter(|_| exit == Exit::Succeeded && service != tools::BACKUP);
        if let Some(volume) = written {
            self.clients.write(host, volume);
        }
        let rows = volume.map(|name| clients::read(host, name)).unwrap_or_default();
        Some(Task { service, node, rows, has_written: written.is_some() })
    }

    /// Returns the command's output.
    async fn supply_manager(&mut self, node: &'static str) -> String {
        let file = Stack::new(&[]).file();
        let outcome = run_unwatched(&self.state, Command::SupplyManager(node), &file, None).await;
        self.state = outcome.state;
        outcome.output
    }

    fn disturb(&mut self, disturbance: Option<&Event>) -> Steps {
        let mut steps = Steps::default();
        // Numbering the steps is slow, and only a fault needs it.
        steps.filter = "no step";
        match disturbance {
            Some(Event::KillAt(name, earlier)) => {
                steps.filter = name;
                steps.fault = Some((*earlier, Fault::Death));
            }
            Some(Event::ErrorAt(name, earlier)) => {
                steps.filter = name;
                steps.fault = Some((*earlier, Fault::Error));
            }
            Some(Event::Unhealthy(key)) => {
                if let Some(container) = hosts::oldest_container(&mut self.state, key) {
                    container.was_healthy = container.has_been_healthy(Instant::now());
                    container.behaviour = Behaviour::IsUnhealthy;
                }
            }
            _ => {}
        }
        steps
    }

    fn heal(&mut self) {
        for container in self.state.hosts.values_mut().flat_map(|host| &mut host.containers) {
            if container.behaviour == Behaviour::IsUnhealthy {
                container.behaviour = Behaviour::Serves;
            }
        }
    }

    /// Waits until the cluster is quiet, and adds the event to the transcript.
    async fn observe(&mut self, event: &Event, output: &str) -> Observation {
        sleep(QUIET_TIME).await;
        self.state.maintain();
        sleep(QUIET_TIME).await;
        self.clients.write_to_replicas(&mut self.state);
        let observation = Observation::new(&self.state, self.observed_at);
        self.observed_at = Instant::now();
        self.state.forget_past();
        let servers = observation.servers.iter().map(|server| {
            let remark = if server.gets_traffic { "" } else { " without traffic" };
            let rows = server.volume.as_ref().map(|_| format!(" with {:?}", server.rows));
            let rows = rows.unwrap_or_default();
            format!("{} ({}) on {}{rows}{remark}", server.service, server.page, server.node)
        });
        let servers = Vec::from_iter(servers).join(", ");
        self.playback.transcript += &format!("-- {event:?}\n{output}running: {servers}\n");
        observation
    }
}

/// Whether the cluster has the file's networks and services. Otherwise the CLI refuses to scale or
/// move, before it calls the executor.
fn has_definitions(state: &State, file: &File) -> bool {
    let records = state.records();
    let has_service = |wanted: &ServiceRequest| {
        records.services.get(&wanted.name).is_some_and(|live| {
            let weights = live.weights.clone();
            **live == ServiceRequest { weights, one_replica: live.one_replica, ..wanted.clone() }
        })
    };
    let request = &file.input.request;
    request.services.iter().all(has_service)
        && request.networks.iter().all(|wanted| {
            let live = records.networks.get(&wanted.name);
            live.is_some_and(|live| {
                live.isolated == wanted.isolated && live.allow_to == wanted.allow_to
            })
        })
}

/// Formats as the violation, the body of a regression test, and the transcript.
impl fmt::Display for Playback {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Violation { rule, evidence }) = &self.violation {
            writeln!(formatter, "rule: {rule}\nbut: {evidence}")?;
        }
        writeln!(formatter, "    check(&[")?;
        for event in &self.events {
            writeln!(formatter, "        {},", event.source())?;
        }
        write!(formatter, "    ]);\n{}", self.transcript)
    }
}
