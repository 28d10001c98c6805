//! Repairs the state that Docker has failed to save, as it can on a full disk.
//!
//! Docker never repeats such a write. Until its next start, it keeps the [`endpoints`] of a container
//! that has exited, and its [`listing`] shows the container's last saved state.

mod endpoints;
mod listing;
mod rounds;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::compose::STARTED_BY_UP;
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::{ListContainersOptions, ListNetworksOptions};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout_at};

use self::rounds::{CheckResult, Rounds};
use crate::cluster::joined::Joined;
use crate::docker_engine::Suspect;
use crate::state::Agent;

/// The repairs during one connection to Docker.
#[derive(Clone)]
pub(super) struct Repairs {
    pub(super) agent: Arc<Agent>,
    pub(super) joined: Arc<Joined>,
    pub(super) docker: Docker,
    /// Requests a sync. Docker emits no event when it deletes an endpoint by name.
    pub(super) sync: watch::Sender<()>,
    /// Held while a check renames a container or deletes an endpoint by name. Otherwise a container
    /// could get its name back just before such a deletion, which would then disconnect it.
    pub(super) names: Arc<Mutex<()>>,
}

impl Repairs {
    /// Checks the queued suspects, and repeats a failed repair until it succeeds.
    /// Every object is checked at intervals too, because Docker emits no event for a failed start.
    ///
    /// # Errors
    /// Docker cannot list its objects.
    pub(super) async fn run(&self) -> Result<(), Error> {
        let queue = &self.agent.docker.suspects;
        let mut rounds = Rounds::default();
        let mut next_sweep = Instant::now();
        loop {
            let mut suspects = queue.send_replace(BTreeSet::new());
            if Instant::now() >= next_sweep {
                suspects.extend(self.list_all().await?);
                next_sweep = Instant::now() + SWEEP_INTERVAL;
            }
            rounds.run(suspects, |suspect| self.clone().check(suspect)).await;
            if rounds.is_done() {
                let mut queued = queue.subscribe();
                let _ = timeout_at(next_sweep, queued.wait_for(|queued| !queued.is_empty())).await;
                sleep(PAUSE).await;
            } else {
                sleep(RETRY).await;
            }
        }
    }

    async fn list_all(&self) -> Result<BTreeSet<Suspect>, Error> {
        let networks = self.docker.list_networks(None::<ListNetworksOptions>).await?;
        let all = ListContainersOptions { all: true, ..ListContainersOptions::default() };
        let containers = self.docker.list_containers(Some(all)).await?;
        let networks = networks.into_iter().filter_map(|network| network.id);
        let containers = containers.into_iter().filter_map(|container| container.id);
        Ok(networks.map(Suspect::Network).chain(containers.map(Suspect::Container)).collect())
    }

    async fn check(self, suspect: Suspect) -> CheckResult {
        match &suspect {
            Suspect::Network(id) => return self.list_detached_endpoints(id).await,
            Suspect::Endpoint { network, id, name } => {
                self.delete_if_stale(network, id, name).await?;
            }
            Suspect::Container(id) => {
                if let Some(container) = self.look_up(id).await? {
                    self.restore_name(&container).await?;
                    self.refresh_listing(&container).await?;
                }
            }
        }
        Ok(Vec::new())
    }

    /// The container that has this ID or name, or else one whose ID begins with it. Docker responds
    /// only once the container's start or stop has finished.
    async fn look_up(&self, name: &str) -> Result<Option<ContainerInspectResponse>, Error> {
        unless_missing(self.docker.inspect_container(name, None).await)
    }
}

fn unless_missing<T>(response: Result<T, Error>) -> Result<Option<T>, Error> {
    match response {
        Err(Error::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
        other => other.map(Some),
    }
}

fn label<'a>(container: &'a ContainerInspectResponse, key: &str) -> Option<&'a str> {
    container.config.as_ref()?.labels.as_ref()?.get(key).map(String::as_str)
}

/// Whether `overlayd up` has created the container.
fn is_deployed(container: &ContainerInspectResponse) -> bool {
    label(container, STARTED_BY_UP) == Some("true")
}

fn is_running(container: &ContainerInspectResponse) -> bool {
    container.state.as_ref().is_some_and(|state| state.running == Some(true))
}

/// Batches bursts of events.
const PAUSE: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(5);
const SWEEP_INTERVAL: Duration = Duration::from_secs(300);
