//! Standbys that run or cannot start, and services that have too few of them.

use std::time::{Duration, Instant};

use api::text::some_of;
use api::types::{FailoverStatus, Problem, StandbyState, StandbyStatus};
use codes::ProblemCode;
use desired::Unreachable;
use gossip::service::Service;
use gossip::{ClusterState, Deployment};
use requests::advice::Advice;

use super::problem::problem;
use crate::state::Agent;

/// The services that fail over, as this host sees them. Their names are unique.
pub(crate) fn statuses<'a>(
    agent: &Agent,
    state: &'a ClusterState,
) -> Vec<(&'a Service, FailoverStatus)> {
    let unreachable = agent.backends.unreachable.borrow().clone();
    let with_status =
        |service| Some((service, requests::failover::status(state, &unreachable, service)?));
    let services = state.services.values().filter(|service| service.conflict.is_none());
    services.filter_map(with_status).collect()
}

pub(super) fn problems(agent: &Agent, state: &ClusterState) -> Vec<Problem> {
    let mut problems = unprotected(state, &agent.backends.unreachable.borrow());
    for (service, status) in statuses(agent, state) {
        let Some(deployment) = state.deployment_of(service) else { continue };
        let age = agent.deployment_ages.observe(deployment, Instant::now());
        let advice = Advice::new(state, &deployment.project);
        problems.extend(service_problems(&service.name(), deployment, age, &status, advice));
    }
    problems
}

/// The services that were deployed without their default failover, before the cluster grew.
fn unprotected(state: &ClusterState, unreachable: &Unreachable) -> Vec<Problem> {
    let hosts = state
        .nodes
        .keys()
        .filter(|node| !state.drained.contains(node) && !unreachable.nodes.contains(node))
        .count();
    let could_fail_over = |record: &&Deployment| {
        record.hosts_for_failover.is_some_and(|needed| hosts >= needed as usize)
            && requests::jobs::count_unfinished(state, record) > 0
    };
    let report = |Deployment { project, service, .. }: &Deployment| {
        let name = format!("{project}_{service}");
        let message = format!("service {name} has no standbys, and a new host could take one");
        problem(ProblemCode::FailoverAtRisk, message, &Advice::new(state, project).repair())
            .subject(format!("service/{name}"))
    };
    state.deployments.values().filter(could_fail_over).map(report).collect()
}

/// The problems of one service, whose deployment has been unchanged for `age`.
fn service_problems(
    name: &str,
    deployment: &Deployment,
    age: Duration,
    status: &FailoverStatus,
    advice: Advice<'_>,
) -> Vec<Problem> {
    let listed = |state| {
        let place = |standby: &StandbyStatus| format!("{} on {}", standby.container, standby.node);
        let places: Vec<_> = status.standbys_in(state).map(place).collect();
        (!places.is_empty()).then(|| some_of(&places))
    };
    let mut problems = Vec::new();
    let mut report = |code, what: String, hint: String| {
        let message = format!("service {name} {what}");
        problems.push(problem(code, message, &hint).subject(format!("service/{name}")));
    };
    if let Some(running) = listed(StandbyState::Running) {
        report(
            ProblemCode::FailoverActive,
            format!("has failed over to standby {running}"),
            format!(
                "standbys stop when the replicas return; if they will not, {}",
                advice.repair()
            ),
        );
    }
    if age < grace_period(deployment, status) {
        return problems;
    }
    if let Some(missing) = listed(StandbyState::Missing) {
        report(
            ProblemCode::StandbyMissing,
            format!("has standbys whose containers were removed: {missing}"),
            format!(
                "if their agents do not recreate them (see journalctl -u overlayd), {}",
                advice.repair()
            ),
        );
    }
    let failed = listed(StandbyState::Failed).map(|places| format!("{places} (failed)"));
    let unaddressed =
        listed(StandbyState::NoAddress).map(|places| format!("{places} (no free address)"));
    let hint = match status.standbys_in(StandbyState::Failed).next() {
        Some(StandbyStatus { node, container, .. }) => {
            format!("on {node}: journalctl -u overlayd; docker logs {container}")
        }
        None => "overlayd ipam status; on the standby's host: journalctl -u overlayd".into(),
    };
    let broken: Vec<_> = failed.into_iter().chain(unaddressed).collect();
    if !broken.is_empty() {
        let what = format!("has standbys that cannot run: {}", broken.join("; "));
        report(ProblemCode::StandbyFailed, what, hint);
    }
    if !status.critical_nodes.is_empty() {
        let nodes = some_of(&status.critical_nodes);
        let any = if status.critical_nodes.len() > 1 { "any of " } else { "" };
        report(
            ProblemCode::FailoverAtRisk,
            format!("would lack replicas if {any}{nodes} failed (standbys: {})", status.summary()),
            format!(
                "{}; if that is not enough, add an eligible host or raise \
                 x-overlayd.failover.standbys",
                advice.repair()
            ),
        );
    }
    problems
}

/// How long after a change of the deployment its warnings are withheld. It is finite, because an
/// `overlayd up` that is killed leaves its update unfinished, and a dead agent never reports.
fn grace_period(deployment: &Deployment, status: &FailoverStatus) -> Duration {
    let is_being_prepared = |standby: &StandbyStatus| {
        matches!(standby.state, StandbyState::Pending | StandbyState::NoAddress)
    };
    if deployment.is_updating() {
        UPDATE_GRACE
    } else if status.standbys.iter().any(is_being_prepared) {
        PREPARATION_GRACE
    } else {
        Duration::ZERO
    }
}

pub(super) const UPDATE_GRACE: Duration = Duration::from_secs(600);
const PREPARATION_GRACE: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use StandbyState::{Failed, Idle, Missing, NoAddress, Pending, Running, Unavailable};

    use super::*;
    use crate::state::DeploymentAges;

    fn codes(deployment: &Deployment, age: Duration, states: &[StandbyState]) -> Vec<String> {
        let standby = |&state| StandbyStatus { node: "h2".into(), container: "c1".into(), state };
        let status = FailoverStatus {
            standbys: states.iter().map(standby).collect(),
            critical_nodes: Vec::from_iter((!states.contains(&Idle)).then(|| "h1".into())),
        };
        let state = desired::testing::Cluster::new(1).state;
        let advice = Advice::new(&state, "shop");
        let problems = service_problems("shop_web", deployment, age, &status, advice);
        problems.into_iter().map(|problem| problem.code).collect()
    }

    #[test]
    fn only_the_states_of_a_new_standby_are_reported_late() {
        for (states, at_once, later) in [
            ([Idle, Unavailable], None, None),
            ([Idle, Pending], None, None),
            ([Idle, Running], Some("failover_active"), None),
            ([Idle, Missing], Some("standby_missing"), None),
            ([Idle, Failed], Some("standby_failed"), None),
            ([Idle, NoAddress], None, Some("standby_failed")),
            ([Unavailable, Unavailable], Some("failover_at_risk"), None),
            ([Pending, Pending], None, Some("failover_at_risk")),
        ] {
            let codes = |age| codes(&Deployment::default(), age, &states);
            assert_eq!(codes(Duration::ZERO), at_once.as_slice(), "{states:?}");
            assert_eq!(codes(PREPARATION_GRACE), at_once.or(later).as_slice(), "{states:?}");
        }
    }

    #[test]
    fn an_abandoned_update_stops_hiding_warnings() {
        let (ages, start) = (DeploymentAges::default(), Instant::now());
        let codes_at = |revision, elapsed| {
            let failover = Some(gossip::Failover { updating: true, ..Default::default() });
            let deployment = Deployment { revision, failover, ..Deployment::default() };
            codes(&deployment, ages.observe(&deployment, start + elapsed), &[Running, Missing])
        };
        let all = ["failover_active", "standby_missing", "failover_at_risk"];
        assert_eq!(codes_at(1, Duration::ZERO), all[..1]);
        assert_eq!(codes_at(1, UPDATE_GRACE / 2), all[..1]);
        assert_eq!(codes_at(1, UPDATE_GRACE), all);
        assert_eq!(codes_at(2, UPDATE_GRACE), all[..1], "another run has begun");
    }

    #[test]
    fn a_service_without_standbys_is_at_risk_once_another_host_is_usable() {
        let mut cluster = desired::testing::Cluster::new(2);
        cluster.deployment().replicas = 1;
        for (needed, expected) in [(None, 0), (Some(3), 0), (Some(2), 1)] {
            cluster.deployment().hosts_for_failover = needed;
            assert_eq!(
                unprotected(&cluster.state, &Unreachable::default()).len(),
                expected,
                "{needed:?}"
            );
        }
        let other = cluster.node(1);
        cluster.state.drained.insert(other);
        assert!(unprotected(&cluster.state, &Unreachable::default()).is_empty());
    }
}
