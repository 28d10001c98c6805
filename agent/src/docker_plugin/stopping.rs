//! Drains a container's endpoints when it gets a stop signal, as from `docker stop`. Existing
//! connections continue.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::models::EventMessage;
use gossip::EndpointId;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::cluster::joined::Joined;
use crate::docker_engine::DockerState;
use crate::services;

/// The endpoints that were drained because of a stop signal, and when.
#[derive(Default)]
pub(super) struct StoppingContainers(BTreeMap<EndpointId, Instant>);

impl StoppingContainers {
    /// Drains the endpoints of the containers that got a stop signal in these events.
    pub(super) async fn begin(
        &mut self,
        docker: &DockerState,
        joined: &Joined,
        events: &[EventMessage],
    ) {
        let told: Vec<_> = events.iter().filter_map(stopping_container).collect();
        let state = joined.state();
        // Skip endpoints that an operator drained: they must not be undrained automatically.
        let serves = |id: &EndpointId| state.endpoints.contains_key(id) && !state.is_draining(*id);
        let ends: Vec<_> = {
            let containers = docker.containers.borrow();
            let own =
                containers.iter().flatten().filter(|(_, own)| told.contains(&own.id.as_str()));
            own.map(|(id, _)| *id).filter(serves).collect()
        };
        for id in ends {
            self.0.insert(id, Instant::now());
            set(joined, id, true).await;
        }
    }

    /// Undrains the endpoints of containers that kept running.
    pub(super) async fn undrain_survivors(&mut self, docker: &DockerState, joined: &Joined) {
        let runs = |id: &EndpointId| {
            docker.containers.borrow().as_ref().is_some_and(|all| all.contains_key(id))
        };
        self.0.retain(|id, _| runs(id));
        let spared = self.0.extract_if(.., |_, since| since.elapsed() > ENDS_WITHIN);
        for (id, _) in spared.collect::<Vec<_>>() {
            info!(endpoint = %id.short(), "container kept running after a stop signal; undraining it");
            set(joined, id, false).await;
        }
    }
}

async fn set(joined: &Joined, id: EndpointId, draining: bool) {
    if let Err(refusal) = services::drain_backend_for(joined, id, draining, joined.id).await {
        warn!(endpoint = %id.short(), %refusal, "cannot change the endpoint's drain state");
    }
}

/// The container of an event that reports one of the usual `STOPSIGNAL` signals.
fn stopping_container(event: &EventMessage) -> Option<&str> {
    let actor = event.actor.as_ref().filter(|_| event.action.as_deref() == Some("kill"))?;
    let signal = actor.attributes.as_ref()?.get("signal")?.parse().ok()?;
    STOP_SIGNALS.contains(&signal).then_some(actor.id.as_deref()).flatten()
}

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
    fn only_stop_signals_start_a_drain() {
        let event = |action: &str, signal: &str| EventMessage {
            action: Some(action.into()),
            actor: Some(EventActor {
                id: Some("c".into()),
                attributes: Some([("signal".into(), signal.into())].into()),
            }),
            ..EventMessage::default()
        };
        for signal in ["15", "3", "9"] {
            assert_eq!(stopping_container(&event("kill", signal)), Some("c"));
        }
        for (action, signal) in [("kill", "1"), ("kill", "?"), ("die", "15")] {
            assert_eq!(stopping_container(&event(action, signal)), None, "{action} {signal}");
        }
    }
}
