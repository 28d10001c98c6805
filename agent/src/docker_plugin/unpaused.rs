//! Restores the health that a container had before it was paused.
//!
//! Docker marks a paused container as unhealthy, and leaves it so until a check passes. The number
//! of failed checks tells that status from a real failure.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::Docker;
use bollard::query_parameters::InspectContainerOptions;
use gossip::service::Health;
use tokio::time::{sleep, timeout};

use super::names::Container;

/// The last health of each container that is not known to have failed its check.
#[derive(Default)]
pub(super) struct LastHealth {
    by_container: BTreeMap<String, Health>,
    /// The unpaused containers that Docker still lists as unhealthy, each with the last result of
    /// [`has_retries_left`].
    polled: BTreeMap<String, Option<bool>>,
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
                let verdict = has_retries_left(docker, &container.id).await;
                match verdict {
                    Some(true) => container.health = Some(last),
                    Some(false) => continue,
                    // Docker's status applies until Docker responds.
                    None => {}
                }
                self.polled.insert(container.id.clone(), verdict);
            }
            self.by_container.insert(container.id.clone(), last);
        }
    }

    /// Waits until [`restore`](Self::restore) would decide differently. It polls, because Docker
    /// emits no event when a container that it already lists as unhealthy really fails.
    pub(super) async fn changed(&self, docker: &Docker) {
        while !self.polled.is_empty() {
            sleep(POLL_INTERVAL).await;
            for (container, verdict) in &self.polled {
                if has_retries_left(docker, container).await != *verdict {
                    return;
                }
            }
        }
        std::future::pending().await
    }
}

/// Whether too few checks have failed to make the container unhealthy. `None` if it cannot be
/// inspected.
async fn has_retries_left(docker: &Docker, container: &str) -> Option<bool> {
    let inspect = docker.inspect_container(container, None::<InspectContainerOptions>);
    let details = timeout(INSPECT_TIMEOUT, inspect).await.ok()?.ok()?;
    let failures = details.state.as_ref().and_then(|state| state.health.as_ref()?.failing_streak);
    let retries = details.config.as_ref().and_then(|config| config.healthcheck.as_ref()?.retries);
    let retries = retries.filter(|retries| *retries > 0).unwrap_or(DEFAULT_RETRIES);
    Some(failures.is_some_and(|failures| failures < retries))
}

/// Docker's default for `--health-retries`.
const DEFAULT_RETRIES: i64 = 3;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const INSPECT_TIMEOUT: Duration = Duration::from_secs(1);
