//! The task that saves this host's deployed containers, and creates them again after a prune. It
//! never starts one. [`Inventory`] decides.

mod completeness;
mod creation;
mod images;
mod retries;
mod saving;
mod store;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use bollard::Docker;
use bollard::query_parameters::{RemoveContainerOptions, RenameContainerOptions};
use failover::{Container, Inventory, Verdict};
use gossip::{ClusterState, Deployment};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::confirmation::lock_and_confirm;
use super::listing;
use crate::cluster::joined::Joined;
use crate::runtime::watches::publish;
use crate::state::Agent;
use crate::storage::data_dir::SAVED_CONTAINERS;
use crate::storage::space;
use creation::{Creation, LostVolume};
use retries::Retries;
use saving::Saver;

/// Runs for the life of a membership. `settled` gets the IDs of the containers that are saved, or
/// cannot be.
pub(super) async fn run(
    agent: &Agent,
    joined: &Joined,
    mut listings: watch::Receiver<Option<Vec<Container>>>,
    settled: watch::Sender<BTreeSet<String>>,
) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let mut members = joined.gossip.members();
    let retries = Retries::new(MAX_RETRY_DELAY);
    let mut task = Task { agent, joined, saver: Saver::new(agent), retries, has_met_peer: false };
    loop {
        let state = states.borrow_and_update().clone();
        let containers = listings.borrow_and_update().clone();
        let peers = members.borrow_and_update().clone();
        task.has_met_peer |= peers.0.values().any(|peer| peer.equal.is_some());
        let inventory = task.inventory(&state, containers.as_deref());
        task.forget_unlisted(&state);
        let docker = agent.docker.client.borrow().clone().filter(|_| containers.is_some());
        if let Some(docker) = docker {
            publish(&settled, task.saver.save_all(&docker, inventory).await);
            task.repair_all(&docker, inventory).await;
        }
        task.saver.sweep();
        let is_waiting = task.saver.is_waiting() || !task.retries.is_empty();
        sleep(super::PAUSE).await;
        tokio::select! {
            // cancel-safe: watches
            changed = listings.changed() => changed?,
            changed = states.changed() => changed?,
            changed = members.changed(), if !task.has_met_peer => changed?,
            // cancel-safe: see its documentation
            exported = task.saver.exported() => exported?,
            // cancel-safe: a timer
            () = sleep(TICK), if is_waiting => {}
        }
    }
}

/// Creates the pruned host-local networks of a container that is about to start, if it is saved.
pub(super) async fn restore_networks(
    agent: &Agent,
    docker: &Docker,
    id: &str,
) -> anyhow::Result<()> {
    let directory = agent.config.data_dir.join(SAVED_CONTAINERS);
    let Ok(snapshot) = store::read(&directory, id) else { return Ok(()) };
    Creation { docker, socket: &agent.config.docker.socket, snapshot: &snapshot }
        .restore_networks()
        .await
}

struct Task<'a> {
    agent: &'a Agent,
    joined: &'a Joined,
    saver: Saver<'a>,
    retries: Retries,
    /// Whether this agent's records have ever been compared with those of a peer.
    has_met_peer: bool,
}

impl Task<'_> {
    fn inventory<'i>(
        &self,
        state: &'i ClusterState,
        containers: Option<&'i [Container]>,
    ) -> Inventory<'i> {
        Inventory { state, node: self.joined.id, containers }
    }

    fn saved_where(&self, is_match: impl Fn(&Container) -> bool) -> Vec<Container> {
        let saved = self.saver.store.saved.values().map(|saved| &saved.container);
        saved.filter(|container| is_match(container)).cloned().collect()
    }

    fn forget_unlisted(&mut self, state: &ClusterState) {
        // A host that has lost its database has no records until a peer responds.
        if self.joined.is_alone() {
            return;
        }
        let records = self.inventory(state, None);
        for container in self.saved_where(|saved| records.judge(saved) == Verdict::Forget) {
            self.saver.forget(&container.id);
        }
    }

    /// The `inventory` may be outdated, so each step checks again.
    async fn repair_all(&mut self, docker: &Docker, inventory: Inventory<'_>) {
        let existing = inventory.containers.into_iter().flatten();
        let leftovers: Vec<_> = existing.filter(|found| inventory.is_leftover(found)).collect();
        let gone = self.saved_where(|saved| inventory.judge(saved) != Verdict::Keep);
        let all = || leftovers.iter().copied().chain(&gone);
        self.retries.retain(|id| all().any(|container| container.id == id));
        for (index, container) in all().enumerate() {
            if !self.retries.is_due(&container.id) {
                continue;
            }
            let is_leftover = index < leftovers.len();
            let result = if is_leftover {
                self.remove_leftover(docker, container).await
            } else {
                self.recreate(docker, container).await
            };
            let Some(error) = self.retries.record(&container.id, result) else { continue };
            if is_leftover {
                info!(container = container.name, error, "an unused container stays for now");
            } else {
                warn!(container = container.name, error, "cannot recreate a container");
            }
        }
    }

    async fn remove_leftover(&self, docker: &Docker, leftover: &Container) -> anyhow::Result<()> {
        let _lock = lock_and_confirm(self.joined, leftover, self.has_met_peer).await?;
        let existing = listing::list(docker).await?;
        let state = self.joined.state();
        let inventory = self.inventory(&state, Some(&existing));
        if existing.iter().any(|found| found.id == leftover.id && inventory.is_leftover(found)) {
            let options = RemoveContainerOptions { v: leftover.is_standby(), ..Default::default() };
            docker.remove_container(&leftover.id, Some(options)).await?;
        }
        Ok(())
    }

    /// Returns the ID to recreate a container for, and forgets one that must not return.
    fn due_id<'c>(&mut self, old: &'c Container, existing: &[Container]) -> Option<&'c str> {
        match self.inventory(&self.joined.state(), Some(existing)).judge(old) {
            Verdict::Recreate(listed_id) => return Some(listed_id),
            Verdict::Forget if !self.joined.is_alone() => self.saver.forget(&old.id),
            Verdict::Forget | Verdict::Keep => {}
        }
        None
    }

    async fn recreate(&mut self, docker: &Docker, old: &Container) -> anyhow::Result<()> {
        if self.due_id(old, &listing::list(docker).await?).is_none() {
            return Ok(());
        }
        let socket = &self.agent.config.docker.socket;
        let snapshot = self.saver.store.read(&old.id)?;
        let creation = Creation { docker, socket, snapshot: &snapshot };
        if let Err(error) = creation.check_data().await {
            if error.is::<LostVolume>() {
                self.saver.forget(&old.id);
            }
            return Err(error);
        }
        ensure!(!space::is_full(&self.agent.config.data_dir), "the disk is full");
        self.saver.archives.provide(docker, &snapshot.image).await?;

        let _lock = lock_and_confirm(self.joined, old, self.has_met_peer).await?;
        let existing = listing::list(docker).await?;
        let Some(listed_id) = self.due_id(old, &existing) else { return Ok(()) };
        // A sidecar can outlast its owner.
        if existing.iter().any(|found| found.id == old.id) {
            docker.remove_container(&old.id, None::<RemoveContainerOptions>).await?;
        }
        let state = self.joined.state();
        let inventory = self.inventory(&state, Some(&existing));
        let id =
            creation.create(&old.incomplete_name(), &old.lineage(listed_id), inventory).await?;
        // The next prune may come at once.
        self.saver.store.save(socket, &id).await?;
        self.saver.store.set_awaits_start(&id, old.has_failed_start);
        self.saver.forget(&old.id);
        creation.remove_old_volumes().await;
        // Compose gives the number of a pruned container to the next one.
        let name = if docker.inspect_container(&old.name, None).await.is_ok() {
            format!("{}-{listed_id}", old.name)
        } else {
            old.name.clone()
        };
        docker.rename_container(&id, RenameContainerOptions { name: name.clone() }).await?;
        info!(container = name, "recreated a removed container");
        let detail = format!("it was removed, service {}", old.service_name());
        let label = |key: &str| old.labels.get(key);
        super::events::announce(self.joined, &name, label, "recreated", detail);
        self.await_listing(&id).await;
        Ok(())
    }

    /// Waits for a limited time until the records have a new container's ID, which the next
    /// deployment needs.
    async fn await_listing(&self, id: &str) {
        let mut states = self.joined.gossip.state();
        let listed = states.wait_for(|state| {
            let mut all = state.deployments.values().flat_map(Deployment::container_ids);
            all.any(|(_, short_id)| id.starts_with(short_id))
        });
        let _ = timeout(LISTING_TIMEOUT, listed).await;
    }
}

const TICK: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
const LISTING_TIMEOUT: Duration = Duration::from_secs(5);
