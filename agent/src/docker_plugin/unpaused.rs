//! Restores the health that a container had before it was paused.
//!
//! Docker marks a paused container as unhealthy, and leaves it so until a check passes. The number
//! of failed checks tells that status from a real failure.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::Docker;
use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::InspectContainerOptions;
use gossip::service::Health;
use tokio::time::timeout;

use super::names::Container;

/// The last health of each container that is not known to have failed its check.
#[derive(Default)]
pub(super) struct LastHealth {
    by_container: BTreeMap<String, Health>,
    /// Whether a container's health differs from Docker's status. Docker emits no event when such a
    /// container really fails, so the caller must poll.
    pub(super) needs_polling: bool,
}

impl LastHealth {
    /// Corrects the health of the containers that are unhealthy only because they were paused.
    pub(super) async fn restore(&mut self, docker: &Docker, containers: &mut [Container]) {
        let before = std::mem::take(self).by_container;
        for container in containers {
            let last = match container.health {
                Some(Health::Unhealthy) => before.get(&container.id).copied(),
                health => health,
            };
            let Some(last) = last else { continue };
            if container.health != Some(last) && !container.is_paused {
                let inspect =
                    docker.inspect_container(&container.id, None::<InspectContainerOptions>);
                match timeout(INSPECT_TIMEOUT, inspect).await {
                    Ok(Ok(details)) if has_retries_left(&details) => container.health = Some(last),
                    Ok(Ok(_)) => continue,
                    // Docker's status applies until the next sync asks again.
                    _ => {}
                }
                self.needs_polling = true;
            }
            self.by_container.insert(container.id.clone(), last);
        }
    }
}

fn has_retries_left(details: &ContainerInspectResponse) -> bool {
    let failures = details.state.as_ref().and_then(|state| state.health.as_ref()?.failing_streak);
    let retries = details.config.as_ref().and_then(|config| config.healthcheck.as_ref()?.retries);
    let retries = retries.filter(|retries| *retries > 0).unwrap_or(DEFAULT_RETRIES);
    failures.is_some_and(|failures| failures < retries)
}

/// Docker's default for `--health-retries`.
const DEFAULT_RETRIES: i64 = 3;
const INSPECT_TIMEOUT: Duration = Duration::from_secs(1);
