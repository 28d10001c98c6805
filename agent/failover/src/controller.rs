//! Decides about all containers of one host, and derives the host's report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gossip::service::Service;
use gossip::{ClusterState, Crash, Deployment, FailoverReport, NodeId, Reports, StandbyState};
use requests::failover::Census;

use crate::action::Action;
use crate::container::Container;
use crate::failed_starts::StartRetries;
use crate::inputs::Inputs;
use crate::recreation::Inventory;
use crate::standby::{Position, StandbyTimers};
use crate::tasks::{self, Tasks};
use crate::turns::Turn;
use crate::unhealthy::Restarts;

/// The result of one step.
#[derive(Debug, Default)]
pub struct Decision<'a> {
    /// The actions to begin.
    pub actions: Vec<(&'a Container, Action)>,
    /// The report that this node should have.
    pub report: FailoverReport,
    /// Whether a timer runs. The next step must then follow within a second.
    pub is_waiting: bool,
}

/// The failover state of one host.
#[derive(Debug)]
pub struct Controller {
    node: NodeId,
    /// The time that the steps have observed.
    clock: Duration,
    last_step: Option<Instant>,
    /// The containers that have an action in progress, by full ID.
    busy: BTreeSet<String>,
    histories: BTreeMap<String, History>,
    tasks: Tasks,
}

/// What the controller remembers about a container.
#[derive(Debug, Default)]
struct History {
    standby: Option<StandbyTimers>,
    restarts: Restarts,
    retries: StartRetries,
    is_policy_off: bool,
}

/// The services that have a standby on this host, by full name.
type Services<'a> = BTreeMap<String, (&'a Service, Census<'a>)>;

impl Controller {
    /// The controller of a node whose agent has just started.
    pub fn new(node: NodeId) -> Self {
        let (clock, last_step, busy, histories) = Default::default();
        Self { node, clock, last_step, busy, histories, tasks: Tasks::default() }
    }

    /// Records that the action on a container has ended. The next step observes its effect.
    pub fn finish(&mut self, container: &str, has_succeeded: bool) {
        self.busy.remove(container);
        if let Some(history) = self.histories.get_mut(container) {
            history.is_policy_off &= has_succeeded;
        }
    }

    /// Records that the action on a container has failed because the host's disk is full. Call it
    /// before [`Self::finish`].
    pub fn note_full_disk(&mut self, container: &str) {
        let history = self.histories.get_mut(container);
        if let Some(timers) = history.and_then(|history| history.standby.as_mut()) {
            timers.excuse_start();
        }
    }

    /// Decides what to do now. Call it after each change of the inputs.
    pub fn step<'a>(&mut self, now: Instant, inputs: &Inputs<'a>) -> Decision<'a> {
        let last = self.last_step.replace(now).unwrap_or(now);
        self.clock += now.saturating_duration_since(last).min(MAX_STEP);
        self.tasks.step(self.node, inputs, self.clock);
        let mut decision = self.decide_all(inputs);
        decision.is_waiting |= self.tasks.is_waiting();
        decision.report.tasks = self.tasks.report(inputs.state);
        decision.report.peer_tasks = tasks::peer_report(self.node, inputs.state);
        let Inputs { state, containers, .. } = *inputs;
        decision.report.recreated = Inventory { state, node: self.node, containers }.report();
        decision.report.crashes = self.report_crashes(inputs).unwrap_or_default();
        decision
    }

    fn decide_all<'a>(&mut self, inputs: &Inputs<'a>) -> Decision<'a> {
        let Some(containers) = inputs.containers else {
            // A standby that stops together with Docker has not failed.
            self.histories.clear();
            return Decision { report: self.report_without_docker(inputs), ..Decision::default() };
        };
        let services = services_of_standbys(inputs, containers);
        let mut decision = Decision::default();
        let mut before = std::mem::take(&mut self.histories);
        for container in containers {
            let mut history = before.remove(&container.id).unwrap_or_default();
            if !self.busy.contains(&container.id)
                && let Some(action) = self.decide(container, &mut history, inputs, &services)
            {
                self.busy.insert(container.id.clone());
                decision.actions.push((container, action));
            }
            decision.is_waiting |= history.restarts.is_waiting()
                || history.retries.is_waiting()
                || history.standby.as_ref().is_some_and(StandbyTimers::is_waiting);
            self.histories.insert(container.id.clone(), history);
        }
        decision.report = self.report(inputs, containers, &services);
        decision
    }

    fn decide(
        &self,
        container: &Container,
        history: &mut History,
        inputs: &Inputs<'_>,
        services: &Services<'_>,
    ) -> Option<Action> {
        let deployment = container.deployment(inputs.state);
        // Old records are good enough here, because a replaced container stays replaced.
        if deployment.is_some_and(|deployment| container.is_replaced(deployment, self.node)) {
            let is_done = history.is_policy_off && !container.runs();
            *history = History { is_policy_off: true, ..History::default() };
            return (!is_done).then_some(Action::StopReplaced);
        }
        if self.tasks.has_completed(container) {
            *history = History::default();
            return None;
        }
        match deployment.filter(|_| container.is_standby() && !inputs.is_alone) {
            Some(deployment) => {
                let action = self.decide_standby(container, deployment, history, inputs, services);
                // Only the rule may start a stopped standby.
                if action.is_some() || !container.runs() {
                    history.restarts = Restarts::default();
                    return action;
                }
            }
            None => history.standby = None,
        }
        // The drain of an interrupted restart.
        if container.is_drained && history.standby.is_none() && !container.is_restart_pending {
            return Some(Action::Undrain);
        }
        let all = inputs.containers.unwrap_or_default();
        let needs_start =
            self.may_start(container, inputs) && self.has_work_left(container, inputs);
        if history.retries.step(needs_start, self.clock) {
            return Some(Action::RetryStart);
        }
        if container.may_have_stale_sidecars && container.runs() && !container.is_restart_pending {
            return Some(Action::RestartSidecars);
        }
        let may_restart = container.restarts_when_unhealthy() || container.is_restart_pending;
        if !may_restart || container.is_being_replaced(all) {
            history.restarts = Restarts::default();
            return None;
        }
        let turn = || Turn::for_container(container, self.node, inputs);
        history.restarts.step(container, turn, self.clock).then_some(Action::Restart)
    }

    /// Whether the container is a replica that Docker has left stopped, and the records want it.
    fn may_start(&self, container: &Container, inputs: &Inputs<'_>) -> bool {
        (container.has_failed_start || container.is_down_since_shutdown)
            && !container.is_restart_pending
            && !inputs.is_alone
            && !container.is_being_replaced(inputs.containers.unwrap_or_default())
            && container.is_listed_replica(inputs.state, self.node)
            && container.has_current_definition(inputs.state)
    }

    /// Whether a stopped replica has work that no standby has completed in its place. This host's
    /// replicas take the remaining work in the order of their IDs.
    fn has_work_left(&self, replica: &Container, inputs: &Inputs<'_>) -> bool {
        let Inputs { state, unreachable, containers, .. } = *inputs;
        let Some(deployment) = replica.deployment(state) else { return false };
        if requests::jobs::count_completed(state, deployment) == 0 {
            return true;
        }
        let mut services = state.services.values();
        let service = services.find(|service| is_same(state.deployment_of(service), deployment));
        let Some(census) = service.and_then(|service| Census::take(state, unreachable, service))
        else {
            return true;
        };
        let ahead = containers.unwrap_or_default().iter().filter(|other| {
            other.id < replica.id
                && is_same(other.deployment(state), deployment)
                && self.may_start(other, inputs)
        });
        ahead.count() < census.replicas.saturating_sub(census.running_replicas()) as usize
    }

    fn decide_standby(
        &self,
        container: &Container,
        deployment: &Deployment,
        history: &mut History,
        inputs: &Inputs<'_>,
        services: &Services<'_>,
    ) -> Option<Action> {
        let Inputs { state, unreachable, .. } = inputs;
        let rank = deployment.standbys().iter().position(|standby| {
            standby.node == self.node && standby.container == container.short_id()
        });
        let census = match find_service(services, state, container, deployment) {
            Some((service, census)) if container.is_covered_by(state, service) => Some(census),
            _ if rank.is_none() && !deployment.is_updating() => None,
            // Like a replica, a standby keeps running when its service is removed.
            _ => {
                history.standby = None;
                return None;
            }
        };
        let mut peers = state.nodes.keys().filter(|node| **node != self.node);
        let is_isolated =
            state.nodes.len() >= 3 && peers.all(|peer| unreachable.nodes.contains(peer));
        let has_failed = self.reported(state, container.short_id()) == Some(StandbyState::Failed);
        let timers = history.standby.get_or_insert_with(|| StandbyTimers::resume(has_failed));
        let has_exited = inputs.exits.has_exited_by_itself(container.short_id());
        timers.step(container, has_exited, &Position { census, rank, is_isolated }, self.clock)
    }

    fn report(
        &self,
        inputs: &Inputs<'_>,
        containers: &[Container],
        services: &Services<'_>,
    ) -> FailoverReport {
        let Inputs { state, has_addresses, .. } = inputs;
        let standbys = containers.iter().filter(|container| container.is_standby());
        let by_id: BTreeMap<_, _> = standbys.map(|standby| (standby.short_id(), standby)).collect();
        let state_of = |deployment: &Deployment, id: &str| {
            let found = by_id.get(id).filter(|found| is_same(found.deployment(state), deployment));
            let Some(container) = found else { return Some(StandbyState::Missing) };
            let (service, _) = find_service(services, state, container, deployment)?;
            let timers = self.histories.get(&container.id).and_then(|own| own.standby.as_ref());
            if !container.is_covered_by(state, service) {
                return Some(StandbyState::OtherNetworks);
            }
            if timers.is_some_and(StandbyTimers::has_failed) {
                return Some(StandbyState::Failed);
            }
            let is_restarting = container.is_restart_pending && self.busy.contains(&container.id);
            if container.runs() || is_restarting {
                return Some(StandbyState::Running);
            }
            let networks = service.body.networks.keys();
            match networks.map(|network| has_addresses.get(network)).min()? {
                // A deployment waits for the first report, and a prune may follow it at once.
                Some(true) if container.is_being_saved && self.reported(state, id).is_none() => {
                    None
                }
                Some(true) => Some(StandbyState::Idle),
                Some(false) => Some(StandbyState::NoAddress),
                None => self.reported(state, id),
            }
        };
        let listed = self.listed(state);
        let states = listed.filter_map(|(record, id)| Some((id.clone(), state_of(record, id)?)));
        FailoverReport { standbys: states.collect(), ..FailoverReport::default() }
    }

    /// The last report stands in for the crashes that an earlier agent saw.
    fn report_crashes(&self, inputs: &Inputs<'_>) -> Option<BTreeMap<String, Crash>> {
        let reported = &inputs.state.nodes.get(&self.node)?.reports.failover.crashes;
        let Some(containers) = inputs.containers else { return Some(reported.clone()) };
        let crashes = containers.iter().filter_map(|container| {
            let id = container.short_id();
            Some((id.to_owned(), container.last_crash.or(reported.get(id).copied())?))
        });
        Some(crashes.take(Reports::MAX_CONTAINERS).collect())
    }

    /// Only a host with copies of a service that fails over reports that its Docker is down.
    fn report_without_docker(&self, Inputs { state, .. }: &Inputs<'_>) -> FailoverReport {
        let has_replicas = state.deployments.values().any(|deployment| {
            deployment.failover.is_some() && deployment.nodes.contains_key(&self.node)
        });
        let listed = self.listed(state);
        let standbys = listed.filter_map(|(_, id)| Some((id.clone(), self.reported(state, id)?)));
        let is_docker_down = has_replicas || self.listed(state).next().is_some();
        FailoverReport { is_docker_down, standbys: standbys.collect(), ..FailoverReport::default() }
    }

    /// The short IDs of the standbys that deployments list on this node, as many as a report holds.
    fn listed<'a>(
        &self,
        state: &'a ClusterState,
    ) -> impl Iterator<Item = (&'a Deployment, &'a String)> {
        let all = state.deployments.values().flat_map(|deployment| {
            let own = deployment.standbys().iter().filter(|standby| standby.node == self.node);
            own.map(move |standby| (deployment, &standby.container))
        });
        all.filter(|(_, id)| requests::containers::is_short_id(id)).take(Reports::MAX_ENTRIES)
    }

    fn reported(&self, state: &ClusterState, short_id: &str) -> Option<StandbyState> {
        state.nodes.get(&self.node)?.reports.failover.standbys.get(short_id).copied()
    }
}

fn services_of_standbys<'a>(inputs: &Inputs<'a>, containers: &[Container]) -> Services<'a> {
    let standbys = containers.iter().filter(|container| container.is_standby());
    let names: BTreeSet<_> = standbys.map(Container::service_name).collect();
    let count = |service: &'a Service| {
        let name = Some(service.name()).filter(|name| names.contains(name))?;
        Some((name, (service, Census::take(inputs.state, inputs.unreachable, service)?)))
    };
    inputs.state.services.values().take_while(|_| !names.is_empty()).filter_map(count).collect()
}

/// The service of a standby. Its full name alone is ambiguous: `a_b_c` can be in two projects.
fn find_service<'s, 'a>(
    services: &'s Services<'a>,
    state: &ClusterState,
    container: &Container,
    deployment: &Deployment,
) -> Option<&'s (&'a Service, Census<'a>)> {
    let named = services.get(&container.service_name());
    named.filter(|(service, _)| is_same(state.deployment_of(service), deployment))
}

fn is_same(found: Option<&Deployment>, wanted: &Deployment) -> bool {
    found
        .is_some_and(|found| (&found.project, &found.service) == (&wanted.project, &wanted.service))
}

/// The most time that one step adds to the clock.
const MAX_STEP: Duration = Duration::from_secs(2);
