//! Keeps the settings and the images of the listed containers saved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use bollard::Docker;
use failover::{Container, Inventory};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::warn;

use super::images::Archives;
use super::retries::Retries;
use super::store::Store;
use crate::docker_engine::summary::awaits_start;
use crate::state::Agent;
use crate::storage::data_dir::SAVED_CONTAINERS;

pub(super) struct Saver<'a> {
    agent: &'a Agent,
    pub(super) store: Store,
    pub(super) archives: Archives,
    settings_retries: Retries,
    image_retries: Retries,
    /// At most one export runs, beside the recreations. It returns the image's ID.
    export: JoinSet<(String, anyhow::Result<()>)>,
    /// When to delete the unused archives.
    sweep_at: Option<Instant>,
}

impl<'a> Saver<'a> {
    pub(super) fn new(agent: &'a Agent) -> Self {
        let directory = agent.config.data_dir.join(SAVED_CONTAINERS);
        let archives = Archives(directory.join("images"));
        archives.discard_incomplete();
        Self {
            agent,
            archives,
            store: Store::open(directory),
            settings_retries: Retries::new(Duration::from_secs(10)),
            image_retries: Retries::new(Duration::from_secs(60)),
            export: JoinSet::new(),
            sweep_at: Some(Instant::now()),
        }
    }

    /// Returns the IDs of the containers that are saved, or cannot be.
    pub(super) async fn save_all(
        &mut self,
        docker: &Docker,
        inventory: Inventory<'_>,
    ) -> BTreeSet<String> {
        let existing = inventory.containers.into_iter().flatten();
        let wanted: Vec<_> = existing.filter(|found| inventory.should_save(found)).collect();
        self.settings_retries.retain(|id| wanted.iter().any(|container| container.id == id));
        self.image_retries.retain(|id| self.store.saved.values().any(|saved| saved.image == id));
        let mut settled = BTreeSet::new();
        let mut unsaved = BTreeMap::new();
        for container in wanted {
            self.save_settings(docker, container).await;
            let cause = match self.store.saved.get(&container.id) {
                None => self.settings_retries.lasting_cause(&container.id),
                Some(saved) if self.lacks_archive(&saved.image) => {
                    let image = saved.image.clone();
                    self.start_export(docker, &image);
                    self.image_retries.lasting_cause(&image)
                }
                Some(_) => {
                    settled.insert(container.id.clone());
                    continue;
                }
            };
            if let Some(cause) = cause {
                settled.insert(container.id.clone());
                unsaved.insert(container.service_name(), api::error::escape_untrusted(cause));
            }
        }
        *self.agent.docker.unsaved.lock() = unsaved;
        settled
    }

    /// Deletes a container's settings. Its successor in an update may still need the image.
    pub(super) fn forget(&mut self, id: &str) {
        self.store.forget(id);
        self.sweep_at = Some(Instant::now() + SWEEP_DELAY);
    }

    /// Deletes the unused archives, if that is due.
    pub(super) fn sweep(&mut self) {
        let is_due =
            self.export.is_empty() && self.sweep_at.take_if(|at| *at <= Instant::now()).is_some();
        if is_due && !self.store.is_incomplete {
            let images = self.store.saved.values().map(|saved| saved.image.as_str());
            self.archives.retain(images.filter(|_| self.agent.config.docker.save_images));
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.sweep_at.is_some()
            || !self.settings_retries.is_empty()
            || !self.image_retries.is_empty()
    }

    /// Waits until an export has ended. Cancel-safe.
    pub(super) async fn exported(&mut self) -> anyhow::Result<()> {
        let Some(ended) = self.export.join_next().await else {
            return std::future::pending().await;
        };
        let (image, result) = ended?;
        if let Some(error) = self.image_retries.record(&image, result) {
            warn!(image, error, "an image would not survive a prune");
        }
        Ok(())
    }

    async fn save_settings(&mut self, docker: &Docker, container: &Container) {
        let Container { id, name, is_restart_pending, .. } = container;
        let socket = &self.agent.config.docker.socket;
        if !self.store.saved.contains_key(id) && self.settings_retries.is_due(id) {
            let result = self.store.save(socket, id).await;
            if let Some(error) = self.settings_retries.record(id, result) {
                warn!(container = name, error, "a container would not survive a prune");
            }
        }
        let Some(saved) = self.store.saved.get(id) else { return };
        if saved.container.has_failed_start == (container.has_failed_start || *is_restart_pending) {
            return;
        }
        // A listing says nothing about a container that is starting or being removed.
        let Ok(details) = docker.inspect_container(id, None).await else { return };
        // `docker update` may have changed it. On a full disk, the earlier settings stay.
        let _ = self.store.save(socket, id).await;
        self.store.set_awaits_start(id, *is_restart_pending || awaits_start(&details));
    }

    fn lacks_archive(&self, image: &str) -> bool {
        self.agent.config.docker.save_images && !self.archives.has(image)
    }

    fn start_export(&mut self, docker: &Docker, image: &str) {
        if !self.export.is_empty() || !self.image_retries.is_due(image) {
            return;
        }
        let archives = self.archives.clone();
        let docker = docker.clone();
        let socket = self.agent.config.docker.socket.clone();
        let image = image.to_owned();
        self.export.spawn(async move {
            let result = archives.save(&docker, &socket, &image).await;
            (image, result.context("cannot save its image"))
        });
    }
}

const SWEEP_DELAY: Duration = Duration::from_secs(10);
