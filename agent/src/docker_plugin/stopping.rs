//! Drains a container's endpoints when it gets a stop signal, as from `docker stop`. Existing
//! connections continue.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bollard::models::{ContainerInspectResponse, EventMessage};
use gossip::EndpointId;
use nix::sys::signal::Signal;
use tokio::time::Instant;
use tracing::{info, warn};

use super::names::Container;
use crate::cluster::joined::Joined;
use crate::docker_engine::DockerState;
use crate::services;

/// Tracks which containers are stopping. The reader of Docker's events and the sync share it.
#[derive(Default)]
pub(super) struct StoppingContainers(Mutex<Stops>);

#[derive(Default)]
struct Stops {
    /// The endpoints that were drained because of a stop signal, and when.
    drained: BTreeMap<EndpointId, Instant>,
    /// The stop signals of the containers that set their own, by container ID.
    signals: BTreeMap<String, u32>,
}

impl StoppingContainers {
    /// Records a container's own stop signal, if it has one.
    pub(super) fn learn_signal(&self, container: &str, details: &ContainerInspectResponse) {
        let signal = details.config.as_ref().and_then(|config| config.stop_signal.as_deref());
        if let Some(signal) = signal.and_then(signal_number) {
            self.stops().signals.insert(container.to_owned(), signal);
        }
    }

    /// Forgets the stop signals of the containers that no longer run.
    pub(super) fn retain_signals(&self, running: &[Container]) {
        self.stops().signals.retain(|id, _| running.iter().any(|container| container.id == *id));
    }

    /// Drains a container's endpoints if this event reports its stop signal.
    pub(super) async fn begin(&self, docker: &DockerState, joined: &Joined, event: &EventMessage) {
        let Some(container) = self.stopped_by(event) else { return };
        let state = joined.state();
        // Skip endpoints that an operator drained: they must not be undrained automatically.
        let serves = |id: &EndpointId| state.endpoints.contains_key(id) && !state.is_draining(*id);
        for id in docker.endpoints_of(container).into_iter().filter(serves) {
            self.stops().drained.insert(id, Instant::now());
            set(joined, id, true).await;
        }
    }

    /// Undrains the endpoints of containers that kept running.
    pub(super) async fn undrain_survivors(&self, docker: &DockerState, joined: &Joined) {
        let runs = |id: &EndpointId| {
            docker.containers.borrow().as_ref().is_some_and(|all| all.contains_key(id))
        };
        let spared: Vec<_> = {
            let drained = &mut self.stops().drained;
            drained.retain(|id, _| runs(id));
            drained.extract_if(.., |_, since| since.elapsed() > ENDS_WITHIN).collect()
        };
        for (id, _) in spared {
            info!(endpoint = %id.short(), "container kept running after a stop signal; undraining it");
            set(joined, id, false).await;
        }
    }

    fn stops(&self) -> MutexGuard<'_, Stops> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The container of an event that reports its own stop signal or one of the usual ones.
    fn stopped_by<'a>(&self, event: &'a EventMessage) -> Option<&'a str> {
        let actor = event.actor.as_ref().filter(|_| event.action.as_deref() == Some("kill"))?;
        let signal: u32 = actor.attributes.as_ref()?.get("signal")?.parse().ok()?;
        let id = actor.id.as_deref()?;
        (STOP_SIGNALS.contains(&signal) || self.stops().signals.get(id) == Some(&signal))
            .then_some(id)
    }
}

async fn set(joined: &Joined, id: EndpointId, draining: bool) {
    if let Err(refusal) = services::drain_backend_for(joined, id, draining, joined.id).await {
        warn!(endpoint = %id.short(), %refusal, "cannot change the endpoint's drain state");
    }
}

/// Parses a `STOPSIGNAL`: a number, or a name in either case with or without `SIG`.
fn signal_number(text: &str) -> Option<u32> {
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    for (prefix, base) in REAL_TIME_SIGNALS {
        match name.strip_prefix(prefix) {
            Some("") => return Some(base),
            Some(offset) => return base.checked_add_signed(offset.parse().ok()?),
            None => {}
        }
    }
    let named = format!("SIG{name}").parse::<Signal>();
    named.map(|signal| signal as u32).ok().or_else(|| text.parse().ok())
}

/// The bounds of the real-time signals, as Docker numbers them.
const REAL_TIME_SIGNALS: [(&str, u32); 2] = [("RTMIN", 34), ("RTMAX", 64)];
/// SIGINT, SIGQUIT (nginx), SIGKILL, SIGTERM, SIGWINCH (httpd) and SIGRTMIN+3 (systemd):
/// `signal(7)`.
const STOP_SIGNALS: [u32; 6] = [2, 3, 9, 15, 28, 37];
/// A container that still runs this long after the signal is assumed not to be stopping.
const ENDS_WITHIN: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use bollard::models::EventActor;

    use super::*;

    #[test]
    fn a_stop_signal_is_a_name_or_a_number() {
        assert_eq!(["SIGUSR1", "usr1", "10"].map(signal_number), [Some(10); 3]);
        assert_eq!(["RTMIN", "SIGRTMIN+4", "RTMAX-1"].map(signal_number), [34, 38, 63].map(Some));
        assert_eq!(["", "SIG", "RTMIN+", "RTMAX-99"].map(signal_number), [None; 4]);
    }

    #[test]
    fn only_stop_signals_start_a_drain() {
        let event = |action: &str, signal: &str| EventMessage {
            action: Some(action.into()),
            actor: Some(EventActor {
                id: Some("c".into()),
                attributes: Some([("signal".into(), signal.into())].into()),
            }),
            ..EventMessage::default()
        };
        let stopping = StoppingContainers::default();
        for (container, signal) in [("c", "SIGUSR1"), ("other", "SIGHUP")] {
            let details = serde_json::json!({"Config": {"StopSignal": signal}});
            let details: ContainerInspectResponse =
                serde_json::from_value(details).expect("as Docker sends it");
            stopping.learn_signal(container, &details);
        }
        for signal in ["15", "3", "9", "10"] {
            assert_eq!(stopping.stopped_by(&event("kill", signal)), Some("c"));
        }
        for (action, signal) in [("kill", "1"), ("kill", "?"), ("die", "15")] {
            assert_eq!(stopping.stopped_by(&event(action, signal)), None, "{action} {signal}");
        }
    }
}
