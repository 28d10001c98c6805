//! Lists this host's Compose containers. Docker is asked only after a change.

use std::time::Duration;

use api::compose::{PREFIX, PROJECT};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as State, MountPoint};
use bollard::query_parameters::ListContainersOptions;
use failover::{Container, Status};
use gossip::service::Health;
use gossip::{ClusterState, EndpointBody, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::processes::Processes;
use super::shutdowns::RunningMarks;
use crate::docker_engine::{DockerState, summary};
use crate::storage::pending_changes::{Change, PendingChanges};

/// A cache of Docker's containers.
pub(super) struct Listing {
    node: NodeId,
    processes: Processes,
    events: watch::Receiver<()>,
    pending: PendingChanges,
    marks: RunningMarks,
    cached: Option<Vec<Container>>,
    /// When to list once more. Docker emits some events before its listing changes.
    settled_at: Option<Instant>,
}

impl Listing {
    pub(super) fn new(
        node: NodeId,
        events: watch::Receiver<()>,
        pending: PendingChanges,
        marks: RunningMarks,
    ) -> Self {
        let processes = Processes::default();
        Self { node, processes, events, pending, marks, cached: None, settled_at: None }
    }

    pub(super) fn invalidate(&mut self) {
        self.events.mark_unchanged();
        self.cached = None;
        self.settled_at = Some(Instant::now() + SETTLED);
    }

    /// Waits until the containers may have changed. Cancel-safe.
    pub(super) async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        let settled = sleep_until(self.settled_at.unwrap_or_else(Instant::now));
        tokio::select! {
            // cancel-safe: a watch and a timer
            changed = self.events.changed() => changed.map(|()| self.invalidate())?,
            () = settled, if self.settled_at.is_some() => (self.cached, self.settled_at) = (None, None),
        }
        Ok(())
    }

    /// The containers with the health of their endpoints, or `None` without a client.
    pub(super) async fn read(
        &mut self,
        client: Option<&Docker>,
        docker: &DockerState,
        state: &ClusterState,
    ) -> Result<Option<Vec<Container>>, Error> {
        let Some(client) = client else {
            self.cached = None;
            return Ok(None);
        };
        if self.events.has_changed().unwrap_or(false) {
            self.invalidate();
        }
        if self.cached.is_none() {
            let mut listed = self.list_with_changes(client).await?;
            self.marks.initialize(listed.iter().filter(|container| {
                container.is_listed_replica(state, self.node) && container.is_server_or_task(state)
            }));
            let should_run = |container: &&mut Container| {
                container.is_listed_replica(state, self.node)
                    || container.is_standby() && container.runs()
            };
            let expected = listed.iter_mut().filter(should_run).collect();
            let startup = *docker.startup.lock();
            if !self.processes.mark_stopped(client, expected, &self.marks, startup).await {
                self.settled_at.get_or_insert(Instant::now() + WHILE_RESTARTING);
            }
            let replicas = listed.iter().filter(|own| own.is_listed_replica(state, self.node));
            self.marks.update(&Vec::from_iter(replicas));
            self.cached = Some(listed);
        }
        let mut containers = self.cached.clone();
        for container in containers.iter_mut().flatten() {
            container.last_crash = docker.crashes.lock().container(&container.id).last;
            let endpoints = docker.endpoints_of(&container.id);
            let records: Vec<_> = endpoints.iter().filter_map(|id| state.health.get(id)).collect();
            // A record also has the service's own check, and Docker's verdict is wrong after a pause.
            if !records.is_empty() {
                container.is_unhealthy = records.iter().any(|own| own.health == Health::Unhealthy);
            }
        }
        Ok(containers)
    }

    /// Lists the containers with their pending changes, and forgets those that no longer apply.
    async fn list_with_changes(&self, client: &Docker) -> Result<Vec<Container>, Error> {
        let [mut drains, mut restarts, mut owners] =
            [Change::Drain, Change::Restart, Change::Sidecars]
                .map(|change| self.pending.containers(change));
        let mut listed = list(client).await?;
        for container in &mut listed {
            container.is_drained = container.runs() && drains.remove(&container.id);
            container.is_restart_pending = !container.is_parked() && restarts.remove(&container.id);
            container.may_have_stale_sidecars =
                !container.is_parked() && owners.remove(&container.id);
        }
        drains.iter().for_each(|id| self.pending.remove(Change::Drain, id));
        restarts.iter().for_each(|id| self.pending.remove(Change::Restart, id));
        owners.iter().for_each(|id| self.pending.remove(Change::Sidecars, id));
        Ok(listed)
    }
}

/// Asks Docker for all Compose containers, also the stopped ones, except for one-offs.
pub(super) async fn list(docker: &Docker) -> Result<Vec<Container>, Error> {
    let filters = Some([("label".to_owned(), vec![PROJECT.to_owned()])].into());
    let options = ListContainersOptions { all: true, filters, ..Default::default() };
    let listed = docker.list_containers(Some(options)).await?.into_iter().map(container);
    Ok(listed
        .filter(|found| found.labels.get(EndpointBody::ONE_OFF).is_none_or(|value| value != "True"))
        .collect())
}

fn container(summary: ContainerSummary) -> Container {
    let name = summary::name(&summary).to_owned();
    let static_addresses = summary::static_addresses(&summary).collect();
    let health = summary.status.as_deref().and_then(summary::health);
    let is_relevant = |key: &str| key.starts_with(PREFIX) || key.contains("overlayd.");
    let networks = summary.network_settings.and_then(|settings| settings.networks);
    let is_writable =
        |mount: &MountPoint| mount.rw != Some(false) && mount.typ.as_deref() != Some("tmpfs");
    Container {
        id: summary.id.unwrap_or_default(),
        name,
        labels: summary.labels.into_iter().flatten().filter(|(key, _)| is_relevant(key)).collect(),
        created_unix_s: summary.created.unwrap_or_default(),
        status: match summary.state {
            Some(State::CREATED) => Status::Created,
            Some(State::RUNNING | State::RESTARTING) => Status::Running,
            Some(State::PAUSED) => Status::Paused,
            _ => Status::Stopped,
        },
        networks: networks.into_iter().flatten().map(|(name, _)| name).collect(),
        static_addresses,
        has_writable_mount: summary.mounts.iter().flatten().any(is_writable),
        is_unhealthy: health == Some(Health::Unhealthy) && summary.state != Some(State::PAUSED),
        ..Container::default()
    }
}

const WHILE_RESTARTING: Duration = Duration::from_secs(5);
const SETTLED: Duration = Duration::from_secs(1);
