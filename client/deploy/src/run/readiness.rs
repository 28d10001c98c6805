//! Decides whether a started container is ready, has failed, or needs more time.

use std::time::Duration;

use api::compose::{RESTART_UNHEALTHY, SERVICE};
use api::types::{BackendHealth, HealthGate, ServiceDetail};
use tokio::time::Instant;

use super::cluster::is_backend_of;
use crate::model::{Container, Health, Kind, State};

/// The result of one observation. A reason continues a sentence about the container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Ready,
    /// The container has exited with 0, as its kind allows.
    Completed,
    Waiting(String),
    /// The container has failed, but may recover by itself.
    Failing(String),
    Failed(String),
}

/// How long a container has run without a restart.
#[derive(Clone, Copy, Debug)]
pub(super) struct Uptime {
    pub(super) since: Instant,
    pub(super) restarts: u32,
}

impl Uptime {
    /// Judges Docker's state of a container, which must have run for `stable`.
    pub(super) fn judge(
        &mut self,
        seen: &Container,
        kind: Kind,
        stable: Duration,
        now: Instant,
    ) -> Verdict {
        let has_restarted = seen.restarts > self.restarts || seen.state == State::Restarting;
        if has_restarted {
            *self = Self { since: now, restarts: seen.restarts };
        }
        match (seen.state, seen.health) {
            (State::Exited(0), _) if kind != Kind::Server => Verdict::Completed,
            // Its agent may be between the stop and the start of a restart.
            (State::Exited(code), _) if seen.label(RESTART_UNHEALTHY).is_some() => {
                Verdict::Failing(format!("exited with code {code}"))
            }
            (State::Exited(code), _) => Verdict::Failed(format!("exited with code {code}")),
            (State::Created, _) => Verdict::Failed("did not start".into()),
            _ if has_restarted => Verdict::Failing("exited and was restarted".into()),
            _ if kind == Kind::Job => Verdict::Waiting("has not completed".into()),
            (_, Some(Health::Unhealthy)) => Verdict::Failing("is unhealthy".into()),
            (_, Some(Health::Starting)) => {
                Verdict::Waiting("has not passed its health check".into())
            }
            _ if now < self.since + stable => Verdict::Waiting("has not stayed up".into()),
            _ => Verdict::Ready,
        }
    }
}

/// Judges a running container as a backend. Its health is enough if it is not meant to get traffic:
/// it is a standby, has weight 0, or `is_on_drained_node`.
pub(super) fn as_backend(
    ServiceDetail { service, serving, .. }: &ServiceDetail,
    container: &Container,
    is_on_drained_node: bool,
    uptime: Duration,
) -> Verdict {
    let (own, others): (Vec<_>, Vec<_>) =
        serving.iter().partition(|backend| is_backend_of(backend, container));
    let is_selected = service
        .select
        .iter()
        .any(|selector| selector.labels.get(SERVICE) == Some(&container.service));
    if own.is_empty() && (is_selected || uptime < SELECTION_TIME) {
        return Verdict::Waiting(format!("is not a backend of {}", service.name));
    }
    let is_pinned_elsewhere = service.home.as_ref().is_some_and(|home| *home != container.node);
    let is_standby = service.is_limited_to_one_replica()
        && (is_pinned_elsewhere || others.iter().any(|backend| backend.ready));
    for backend in own.into_iter().filter(|backend| !backend.ready) {
        let is_fit = backend.health().can_serve() && !backend.draining;
        if is_fit && (is_standby || is_on_drained_node || backend.weight == 0) {
            continue;
        }
        let reason =
            format!("gets no traffic ({})", backend.reason.as_ref().unwrap_or(&backend.health));
        // Docker's own verdict is read from Docker, because its copy in gossip may be older.
        let is_failing = backend.health() == BackendHealth::Unhealthy
            && matches!(service.health, HealthGate::Check(_));
        return if is_failing { Verdict::Failing(reason) } else { Verdict::Waiting(reason) };
    }
    Verdict::Ready
}

/// How long a custom selector gets to match a container. It need not match it at all.
const SELECTION_TIME: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use api::types::{Service, StandbyState, StandbyStatus};

    use super::*;

    const STABLE: Duration = Duration::from_secs(5);

    #[test]
    fn a_container_that_its_agent_restarts_may_recover_from_an_exit() {
        let json = serde_json::json!({"Config": {"Labels": {RESTART_UNHEALTHY: "true"}}});
        let (now, mut seen) = (Instant::now(), Container::default());
        seen.state = State::Exited(143);
        seen.snapshot = crate::model::Snapshot::new(json);
        let verdict =
            Uptime { since: now, restarts: 0 }.judge(&seen, Kind::Server, Duration::ZERO, now);
        assert!(matches!(verdict, Verdict::Failing(_)));
    }

    #[test]
    fn a_restart_between_two_observations_fails_and_resets_the_uptime() {
        let start = Instant::now();
        let mut uptime = Uptime { since: start, restarts: 0 };
        let seen = Container { state: State::Running, restarts: 1, ..Container::default() };
        let mut at = |s| uptime.judge(&seen, Kind::Server, STABLE, start + Duration::from_secs(s));
        assert!(matches!(at(6), Verdict::Failing(_)));
        assert!(matches!(at(10), Verdict::Waiting(_)));
        assert_eq!(at(11), Verdict::Ready);
    }

    #[test]
    fn a_pin_excuses_a_backend_without_traffic_only_if_there_are_no_standbys() {
        let container = Container { id: "abc".into(), node: "h2".into(), ..Container::default() };
        let backend = serde_json::json!({
            "id": "1", "name": "web", "network": "app", "node": "h2", "container": "abc",
            "ips": [], "health": "healthy", "weight": 1, "ready": false,
        });
        let mut detail = ServiceDetail {
            service: Service { one_replica: true, home: Some("h1".into()), ..Service::default() },
            serving: vec![serde_json::from_value(backend).expect("a backend")],
            not_held: Vec::new(),
        };
        assert_eq!(as_backend(&detail, &container, false, STABLE), Verdict::Ready);

        let standby =
            StandbyStatus { node: "h3".into(), container: "def".into(), state: StandbyState::Idle };
        detail.service.failover.get_or_insert_default().standbys.push(standby);
        assert!(matches!(as_backend(&detail, &container, false, STABLE), Verdict::Waiting(_)));
    }

    #[test]
    fn a_job_must_exit_with_0_and_a_server_must_not_exit() {
        let judge = |kind, state| {
            let (since, seen) = (Instant::now(), Container { state, ..Container::default() });
            Uptime { since, restarts: 0 }.judge(&seen, kind, STABLE, since + STABLE)
        };
        assert!(matches!(judge(Kind::Job, State::Running), Verdict::Waiting(_)));
        assert!(matches!(judge(Kind::Job, State::Exited(1)), Verdict::Failed(_)));
        assert!(matches!(judge(Kind::Server, State::Exited(0)), Verdict::Failed(_)));
        assert_eq!(judge(Kind::Job, State::Exited(0)), Verdict::Completed);
        assert_eq!(judge(Kind::MayExit, State::Running), Verdict::Ready);
    }
}
