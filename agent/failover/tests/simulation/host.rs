//! One modelled host: its Docker daemon, its agent, and the records that the agent writes.

use std::collections::BTreeSet;
use std::time::Instant;

use desired::Unreachable;
use failover::{Action, Container, Controller, Event, ExitLog, Inputs, Status};
use gossip::service::{EndpointHealth, Health};
use gossip::{ClusterState, Endpoint, EndpointBody, EndpointId, FailoverReport, NodeId, Tag};

/// A container, with the facts that an agent cannot see.
#[derive(Clone, Default)]
pub(crate) struct Workload {
    pub(crate) container: Container,
    pub(crate) version: u32,
    pub(crate) has_restart_policy: bool,
    pub(crate) cannot_start: bool,
    /// Whether a start fails for a lack of disk space.
    pub(crate) lacks_space: bool,
    pub(crate) ignores_stop: bool,
    pub(crate) uptime_s: u32,
    /// Whether its last run has ended with 0, and without a stop.
    pub(crate) has_finished: bool,
    /// Its events in the current second.
    pub(crate) events: Vec<Event>,
}

impl Workload {
    pub(crate) fn runs(&self) -> bool {
        self.container.status == Status::Running
    }

    pub(crate) fn has_label(&self, label: &str) -> bool {
        self.container.labels.contains_key(label)
    }

    /// Lets it exit by itself. Docker does not start it again.
    pub(crate) fn exit(&mut self, code: i32) {
        self.container.status = Status::Stopped;
        self.container.is_drained = false;
        self.has_restart_policy = false;
        self.has_finished = code == 0;
        self.events.push(Event::Die(code));
    }

    /// Starts or stops it. It shuts down cleanly.
    pub(crate) fn set_running(&mut self, runs: bool) {
        if runs {
            self.has_finished = false;
            self.container.has_failed_start = false;
            self.container.is_down_since_shutdown = false;
            self.events.push(Event::Start);
        } else if self.runs() {
            self.events.extend([Event::Kill(15), Event::Die(0)]);
        }
        self.container.status = if runs { Status::Running } else { Status::Stopped };
        (self.uptime_s, self.container.is_drained) = (0, false);
    }

    pub(crate) fn health(&self) -> Health {
        match self.uptime_s {
            ..3 => Health::Starting,
            _ if self.container.is_unhealthy => Health::Unhealthy,
            _ => Health::Healthy,
        }
    }
}

/// What a node has written.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Log {
    /// The containers with their health, and the second of their start.
    running: Vec<(Container, Health, u64)>,
    pub(crate) report: FailoverReport,
}

pub(crate) struct Host {
    pub(crate) id: NodeId,
    pub(crate) is_on: bool,
    pub(crate) has_docker: bool,
    /// Hosts reach only those on the same side of a partition.
    pub(crate) side: u8,
    pub(crate) agent: Option<Controller>,
    pub(crate) is_alone: bool,
    pub(crate) workloads: Vec<Workload>,
    pub(crate) state: ClusterState,
    pub(crate) unreachable: Unreachable,
    pub(crate) log: Log,
    pub(crate) writes: u32,
    pub(crate) is_waiting: bool,
    /// The events since Docker's start, which a new agent reads too.
    exits: ExitLog,
    clock_s: i64,
    /// The actions in progress, with the seconds that each still takes.
    actions: Vec<(String, Action, u32)>,
}

impl Host {
    pub(crate) fn new(id: NodeId, state: ClusterState) -> Self {
        Self {
            id,
            is_on: true,
            has_docker: true,
            side: 0,
            agent: Some(Controller::new(id)),
            is_alone: false,
            workloads: Vec::new(),
            state,
            unreachable: Unreachable::default(),
            log: Log::default(),
            writes: 0,
            is_waiting: false,
            exits: ExitLog::default(),
            clock_s: 0,
            actions: Vec::new(),
        }
    }

    pub(crate) fn set_power(&mut self, is_on: bool) {
        if self.is_on != is_on {
            (self.is_on, self.is_alone) = (is_on, true);
            self.set_agent(is_on);
            self.set_docker(is_on);
        }
    }

    /// Kills the agent, and starts a new one if it `runs`.
    pub(crate) fn set_agent(&mut self, runs: bool) {
        self.agent = (runs && self.is_on).then(|| Controller::new(self.id));
        self.actions.clear();
    }

    pub(crate) fn set_docker(&mut self, runs: bool) {
        if std::mem::replace(&mut self.has_docker, runs && self.is_on) != self.has_docker {
            self.exits = ExitLog::default();
            for workload in &mut self.workloads {
                workload.events.clear();
                workload.set_running(self.has_docker && workload.has_restart_policy);
            }
        }
    }

    /// Lets one second pass. Returns the actions that have begun.
    pub(crate) fn tick(&mut self, now: Instant) -> Vec<(Workload, Action)> {
        self.workloads.iter_mut().for_each(|workload| workload.uptime_s += 1);
        self.complete_actions();
        self.log_events();
        let Some(agent) = &mut self.agent else { return Vec::new() };
        let containers: Vec<_> = self.workloads.iter().map(|own| own.container.clone()).collect();
        let inputs = Inputs {
            state: &self.state,
            unreachable: &self.unreachable,
            is_alone: self.is_alone,
            containers: self.has_docker.then_some(&containers),
            exits: &self.exits,
            has_addresses: &self.state.networks.keys().map(|id| (*id, true)).collect(),
        };
        let decision = agent.step(now, &inputs);
        self.is_waiting = decision.is_waiting;
        let mut log = Log { report: decision.report, ..self.log.clone() };
        // Without Docker, an agent does not delete the endpoints of its containers.
        if self.has_docker {
            let running = self.workloads.iter().filter(|workload| workload.runs());
            let started_s = |own: &Workload| (self.clock_s - i64::from(own.uptime_s)).max(0) as u64;
            log.running =
                running.map(|own| (own.container.clone(), own.health(), started_s(own))).collect();
        }
        if !self.is_alone && log != self.log {
            (self.log, self.writes) = (log, self.writes + 1);
        }
        let begin = |(container, action): (&Container, Action)| {
            let own = self.workloads.iter_mut().find(|own| own.container.id == container.id);
            let own = own.expect("it was listed");
            let drains = matches!(action, Action::Drain | Action::Restart);
            own.container.is_drained |= drains;
            self.actions.push((container.id.clone(), action, if drains { 4 } else { 1 }));
            (own.clone(), action)
        };
        decision.actions.into_iter().map(begin).collect()
    }

    fn log_events(&mut self) {
        self.clock_s += 1;
        self.exits.is_gapless = self.has_docker;
        for workload in &mut self.workloads {
            for event in workload.events.drain(..) {
                self.exits.handle(&workload.container.id, event, self.clock_s);
            }
        }
    }

    fn complete_actions(&mut self) {
        self.actions.iter_mut().for_each(|(.., seconds)| *seconds -= 1);
        for (id, action, _) in self.actions.extract_if(.., |(.., seconds)| *seconds == 0) {
            let agent = self.agent.as_mut().expect("actions end with their agent");
            let own = self.workloads.iter_mut().find(|own| own.container.id == id);
            if action == Action::Start && own.as_ref().is_some_and(|own| own.lacks_space) {
                agent.note_full_disk(&id);
                agent.finish(&id, false);
                continue;
            }
            agent.finish(&id, self.has_docker);
            let Some(own) = own.filter(|_| self.has_docker) else { continue };
            match action {
                Action::Start | Action::Restart | Action::RetryStart => {
                    own.set_running(!own.cannot_start);
                    own.container.is_restart_pending =
                        own.cannot_start && action == Action::Restart;
                }
                Action::RestartSidecars => own.container.may_have_stale_sidecars = false,
                Action::Drain => {}
                Action::Undrain => own.container.is_drained = false,
                Action::Stop if own.ignores_stop => {}
                Action::Stop => own.set_running(false),
                Action::StopReplaced => {
                    own.set_running(false);
                    own.has_restart_policy = false;
                }
            }
        }
    }

    /// Replaces what this host knows of a node. The endpoints are copies of `template`.
    pub(crate) fn receive(&mut self, node: NodeId, log: &Log, template: &Endpoint) {
        let state = &mut self.state;
        let known = state.endpoints.with(Tag::Node(template.body.network, node));
        for id in known.map(|endpoint| endpoint.body.id).collect::<BTreeSet<_>>() {
            state.endpoints.remove(&id);
        }
        for (container, health, started_s) in &log.running {
            let id = EndpointId::from_bytes(container.id.as_bytes()[..16].try_into().expect("16"));
            let body = EndpointBody {
                id,
                name: Some(container.name.clone()),
                aliases: vec![container.short_id().to_owned()],
                labels: container.labels.clone(),
                service: container.labels.get(api::compose::SERVICE).cloned(),
                ..EndpointBody::clone(&template.body)
            };
            state.endpoints.insert(Endpoint { node, body: body.into(), ..template.clone() });
            let record = EndpointHealth {
                endpoint: id,
                health: *health,
                draining: container.is_drained,
                since_unix_ms: started_s * 1000,
                output: String::new(),
                never_passed: false,
            };
            state.health.insert(id, record);
        }
        state.nodes.get_mut(&node).expect("a member").reports.failover = log.report.clone().into();
    }
}
