//! Counts the backends of each service by state, and reports outages, degraded services and
//! backends that an operator has taken out of rotation.
//!
//! The record of a backend is deleted when it exits, so a service whose backends have all exited
//! looks like a new one. The agent therefore remembers which services have had a backend.
//!
//! A restart passes through a drain, no record and `starting`, none of which is a recovery. A
//! problem therefore lasts until the backends are ready.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::error::escape_untrusted;
use api::text::some_of;
use api::types::Problem;
use codes::ProblemCode;
use desired::Unreachable;
use desired::addresses::{ClaimState, claim_states};
use desired::services::Ineligible;
use gossip::service::{Health, HealthGate, Service};
use gossip::{ClusterState, Deployment, EndpointId, ServiceId};
use requests::advice::Advice;
use requests::containers;

use super::failover::UPDATE_GRACE;
use super::problem::problem;
use crate::cluster::joined::Joined;
use crate::state::status_cache::{ServiceFailure, ServiceHistory};
use crate::state::{Agent, DeploymentAges};

type Histories = BTreeMap<ServiceId, ServiceHistory>;
type Failures = BTreeMap<ServiceId, ServiceFailure>;

/// Whether a backend gets new connections from this host, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    Ready,
    Starting,
    Drained,
    ZeroWeight,
    /// The service's settings or an invalid address rule it out.
    Excluded,
    Unhealthy,
    Unreachable,
}

impl State {
    fn from_ineligibility(ineligible: Option<Ineligible>) -> Self {
        match ineligible {
            None => Self::Ready,
            Some(Ineligible::Starting) => Self::Starting,
            Some(Ineligible::Draining | Ineligible::NodeDraining) => Self::Drained,
            Some(Ineligible::NoWeight) => Self::ZeroWeight,
            Some(Ineligible::Unhealthy) => Self::Unhealthy,
            Some(Ineligible::Unreachable | Ineligible::Exited) => Self::Unreachable,
            Some(
                Ineligible::NodeNotAllowed
                | Ineligible::Replaced
                | Ineligible::InvalidAddress(_)
                | Ineligible::CheckNotAllowed
                | Ineligible::SecondReplica { .. }
                | Ineligible::ExternalReplica,
            ) => Self::Excluded,
        }
    }

    /// The value of the metrics label.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Drained => "drained",
            Self::ZeroWeight => "zero_weight",
            Self::Excluded => "excluded",
            Self::Unhealthy => "unhealthy",
            Self::Unreachable => "unreachable",
        }
    }
}

/// A container, a process or an external address.
#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) state: State,
    /// `web1 on h2`, or an external host and port.
    name: String,
    /// Why it gets no new connections.
    reason: String,
    /// Its endpoint, if the backend itself is drained, as opposed to its whole node.
    drained: Option<EndpointId>,
}

/// One service as this host sees it.
#[derive(Debug)]
pub(crate) struct ServiceHealth {
    pub(crate) name: String,
    /// The backends, sorted with the worst state first.
    pub(crate) backends: Vec<Backend>,
    history: Option<ServiceHistory>,
    /// Its project, or "".
    project: String,
    /// The number of replicas that its deployment expects.
    replicas: usize,
    /// What earlier reports have found.
    earlier: ServiceFailure,
    /// Whether the records show that a replica should run now.
    must_run: bool,
}

impl ServiceHealth {
    pub(crate) fn has(&self, state: State) -> bool {
        self.backends.iter().any(|backend| backend.state == state)
    }

    /// Whether the service should accept connections and cannot.
    pub(crate) fn is_down(&self) -> bool {
        let is_wanted = self.replicas > 0 || !self.backends.is_empty();
        let is_overdue = self.must_run || self.earlier.is_down && is_wanted;
        let should_serve =
            !self.backends.is_empty() || self.history == Some(ServiceHistory::HadBackends);
        !self.has(State::Ready) && (is_overdue || should_serve && !self.has(State::Starting))
    }

    fn count(&self, states: &[State]) -> usize {
        self.backends.iter().filter(|backend| states.contains(&backend.state)).count()
    }

    /// The backends that fail, and those that start in place of a missing or failed one.
    fn failing(&self) -> Vec<&Backend> {
        // While a deployment changes the service, only the backends that have failed are missing.
        let expected = if self.must_run { self.replicas } else { self.earlier.backends };
        let is_short = self.count(&[State::Ready]) < expected;
        let fails = |backend: &&Backend| {
            backend.state >= State::Unhealthy || is_short && backend.state == State::Starting
        };
        self.backends.iter().filter(fails).collect()
    }

    /// What the next report must remember.
    fn failure(&self) -> Option<ServiceFailure> {
        let ready = self.count(&[State::Ready]);
        let failed = self.count(&[State::Unhealthy, State::Unreachable]);
        let backends = self.earlier.backends.max(ready + failed);
        let is_down = self.is_down();
        (is_down || ready < backends).then_some(ServiceFailure { is_down, backends })
    }

    fn problems(&self, state: &ClusterState, now: Instant) -> Vec<Problem> {
        let name = &self.name;
        let total = self.backends.len();
        let mut problems = Vec::new();
        let ps = format!("overlayd service ps {name}");
        let mut report = |code, what: String, hint: &str| {
            let message = format!("service {name} {what}");
            problems.push(problem(code, message, hint).subject(format!("service/{name}")));
        };
        let advice = Advice::new(state, &self.project);
        let start = || {
            if self.replicas > 0 {
                advice.repair()
            } else {
                format!("start its containers, or remove it with overlayd service rm {name}")
            }
        };
        let failing = self.failing();
        if self.is_down() && total == 0 {
            report(
                ProblemCode::ServiceDown,
                "is down: all its backends have exited or were removed".into(),
                &start(),
            );
        } else if self.is_down() {
            let reasons = reasons(&Vec::from_iter(&self.backends));
            let what = format!("is down, with 0 of {total} backends ready: {reasons}");
            report(ProblemCode::ServiceDown, what, &ps);
        } else if let Some(best) = failing.last() {
            let verdict = if best.state == State::Starting { "not ready" } else { "failing" };
            let reasons = reasons(&failing);
            let what = format!("has {} of {total} backends {verdict}: {reasons}", failing.len());
            report(ProblemCode::ServiceDegraded, what, &ps);
        } else if let (0, Some(ServiceHistory::EmptySince(since))) = (total, self.history)
            && now.saturating_duration_since(since) >= EMPTY_GRACE
        {
            report(
                ProblemCode::ServiceEmpty,
                "has no backends, so connections to it fail".into(),
                &start(),
            );
        }
        let named = |is_listed: fn(&Backend) -> bool| {
            let names: Vec<_> = self
                .backends
                .iter()
                .filter(|backend| is_listed(backend))
                .map(|backend| &backend.name)
                .collect();
            (!names.is_empty()).then(|| some_of(&names))
        };
        if let Some(names) = named(|backend| backend.drained.is_some()) {
            let drained =
                Vec::from_iter(self.backends.iter().filter_map(|backend| backend.drained));
            let backend = match drained[..] {
                [only] => only.short(),
                _ => "BACKEND".to_owned(),
            };
            let hint = format!("to resume: overlayd service drain {name} {backend} --undo");
            report(ProblemCode::BackendDrained, format!("has drained backends: {names}"), &hint);
        }
        if let Some(names) = named(|backend| backend.state == State::ZeroWeight) {
            let update = advice.update_command();
            let hint = format!("to use them, change x-overlayd.weight and run {update}");
            report(
                ProblemCode::BackendZeroWeight,
                format!("has backends with weight 0: {names}"),
                &hint,
            );
        }
        problems
    }
}

/// Lists the first few backends, each with the reason why it gets no new connections: `web1 on h2
/// (reason); web2 on h3 (reason); web3 on h3 (reason); and 4 more`.
fn reasons(backends: &[&Backend]) -> String {
    let shown = backends.iter().take(REASONS_SHOWN);
    let mut parts: Vec<_> = shown
        .map(|backend| {
            format!("{} ({})", backend.name, escape_untrusted(api::mask::reason(&backend.reason)))
        })
        .collect();
    if backends.len() > REASONS_SHOWN {
        parts.push(format!("and {} more", backends.len() - REASONS_SHOWN));
    }
    parts.join("; ")
}

/// The health of all services that this host can judge.
pub(crate) fn service_health(agent: &Agent, state: &ClusterState) -> Vec<ServiceHealth> {
    let unreachable = agent.backends.unreachable.borrow().clone();
    let histories = agent.status_cache.services.borrow().clone();
    let failures = &mut agent.status_cache.failures.lock();
    assess(state, &unreachable, &histories, failures, &agent.deployment_ages, Instant::now())
}

pub(super) fn problems(
    state: &ClusterState,
    services: &[ServiceHealth],
    now: Instant,
) -> Vec<Problem> {
    services.iter().flat_map(|service| service.problems(state, now)).collect()
}

/// Lists the services for which having no backends is normal: new services and jobs.
pub(super) fn notice(
    state: &ClusterState,
    services: &[ServiceHealth],
    now: Instant,
) -> Option<String> {
    let idle = services
        .iter()
        .filter(|service| service.backends.is_empty() && service.problems(state, now).is_empty());
    let mut names: Vec<_> = idle.map(|service| &service.name).collect();
    names.sort();
    (!names.is_empty()).then(|| format!("services without backends: {}", some_of(&names)))
}

/// Judges the services, and updates their `failures`.
fn assess(
    state: &ClusterState,
    unreachable: &Unreachable,
    histories: &Histories,
    failures: &mut Failures,
    ages: &DeploymentAges,
    now: Instant,
) -> Vec<ServiceHealth> {
    let earlier = std::mem::take(failures);
    if state.services.is_empty() {
        return Vec::new();
    }
    let claims = claim_states(state);
    // Only hosts on a service's networks probe its external backends.
    let is_known = |service: &&Service| {
        service.external().all(|external| unreachable.outside.contains_key(external))
    };
    let must_run = |record: &Deployment| {
        let is_changing = record.is_unfinished || record.is_updating();
        record.replicas > 0 && (!is_changing || ages.observe(record, now) >= UPDATE_GRACE)
    };
    let health = |service: &Service| {
        let mut backends = endpoints(state, unreachable, &claims, service);
        backends.extend(external(state, unreachable, service));
        // A container has an endpoint on each of its networks, and counts once with the best state.
        backends.sort_by(|a, b| (&a.name, a.state).cmp(&(&b.name, b.state)));
        backends.dedup_by(|a, b| a.name == b.name);
        backends.sort_by_key(|backend| std::cmp::Reverse(backend.state));
        let record = state.deployment_of(service);
        let replicas = record.map_or(0, |record| {
            record.replicas.saturating_sub(requests::jobs::count_completed(state, record))
        });
        let health = ServiceHealth {
            name: service.name(),
            backends,
            history: histories.get(&service.id).copied(),
            project: service.body.spec.project.clone().unwrap_or_default(),
            replicas: replicas as usize,
            earlier: earlier.get(&service.id).copied().unwrap_or_default(),
            must_run: record.is_some_and(must_run),
        };
        if let Some(failure) = health.failure() {
            failures.insert(service.id, failure);
        }
        health
    };
    let is_wanted = |service: &&Service| {
        !requests::deployments::is_stopping(state, service)
            && !requests::jobs::is_complete(state, service)
    };
    state.services.values().filter(is_known).filter(is_wanted).map(health).collect()
}

fn endpoints(
    state: &ClusterState,
    unreachable: &Unreachable,
    claims: &BTreeMap<EndpointId, ClaimState>,
    service: &Service,
) -> Vec<Backend> {
    let backends = state.backends_of(service).into_iter().map(|selected| {
        let endpoint = selected.endpoint;
        let id = selected.endpoint.body.id;
        let claim = claims.get(&id).copied().unwrap_or(ClaimState::Unaddressed);
        let ineligible = match Ineligible::for_backend(&selected, claim, unreachable) {
            // Unreachable overrides "starting", which a dead host's last record would show
            // indefinitely.
            Some(Ineligible::Starting) if unreachable.has(endpoint) => {
                Some(Ineligible::Unreachable)
            }
            // An agent drains an unhealthy container before it restarts it.
            Some(Ineligible::Draining)
                if state.health.get(&id).is_some_and(|known| known.health == Health::Unhealthy) =>
            {
                Some(Ineligible::Unhealthy)
            }
            other => other,
        };
        Backend {
            state: State::from_ineligibility(ineligible),
            name: format!(
                "{} on {}",
                containers::name(&endpoint.body),
                state.node_name(endpoint.node)
            ),
            reason: ineligible.map(|reason| reason.describe(state, id)).unwrap_or_default(),
            drained: state.is_draining(id).then_some(id),
        }
    });
    backends.collect()
}

fn external(state: &ClusterState, unreachable: &Unreachable, service: &Service) -> Vec<Backend> {
    let backend = |name, failure: Option<String>| Backend {
        state: if failure.is_some() { State::Unhealthy } else { State::Ready },
        name,
        reason: failure.unwrap_or_default(),
        drained: None,
    };
    let networks = service.body.networks.keys();
    let probed =
        networks.flat_map(|id| desired::external::backends(state, unreachable, service, *id));
    let unresolved = service
        .external()
        .filter(|external| unreachable.outside.get(external).is_some_and(BTreeMap::is_empty));
    probed
        .map(|(external, _, failure)| backend(external.to_string(), failure))
        .chain(unresolved.map(|external| {
            backend(external.to_string(), Some("its name does not resolve".into()))
        }))
        .collect()
}

/// Records which services have had a backend, and when the deployments change. It runs while this
/// node is a cluster member.
pub(crate) async fn track_services(agent: Arc<Agent>, joined: Arc<Joined>) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    loop {
        let state = states.borrow_and_update().clone();
        agent.status_cache.services.send_modify(|cached| observe(cached, &state, Instant::now()));
        agent.deployment_ages.track(&state, Instant::now());
        drop(state);
        tokio::time::sleep(OBSERVE_INTERVAL).await;
        states.changed().await?;
    }
}

fn observe(histories: &mut Histories, state: &ClusterState, now: Instant) {
    histories.retain(|id, _| state.services.get(id).is_some_and(expects_connections));
    for service in state.services.values().filter(|service| expects_connections(service)) {
        let history = histories.entry(service.id).or_insert(ServiceHistory::EmptySince(now));
        if *history != ServiceHistory::HadBackends && !state.backends_of(service).is_empty() {
            *history = ServiceHistory::HadBackends;
        }
    }
}

/// Whether the service is a server. Compose files also have jobs, such as migrations, which are
/// meant to exit.
fn expects_connections(service: &Service) -> bool {
    let spec = &service.body.spec;
    !spec.ports.is_empty()
        || !spec.expose.is_empty()
        || matches!(spec.health, HealthGate::Check(_))
        || spec.allow_from.as_ref().is_some_and(|clients| !clients.is_empty())
        || !spec.allow_from_ports.is_empty()
}

/// How long a new service may have no backend, for example while its image is pulled.
const EMPTY_GRACE: Duration = Duration::from_secs(300);
/// The shortest interval between two checks of the services.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(200);
const REASONS_SHOWN: usize = 3;

#[cfg(test)]
mod tests;
