//! Creates a container from its saved settings. Nothing in it comes from a record.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use api::compose::{IMAGE, ORIGINAL, PROJECT, RECREATED_FROM, STANDBY, STATELESS};
use bollard::Docker;
use bollard::errors::Error;
use bollard::query_parameters::RemoveVolumeOptions;
use failover::Inventory;
use inspection::{MountKind, MountPoint, Recreation, Snapshot, VolumeView, view};
use serde_json::json;

use crate::docker_engine::raw;

/// A volume with a container's data was deleted. One that later gets its name is not the same.
#[derive(Debug, thiserror::Error)]
#[error("volume {0} is missing")]
pub(super) struct LostVolume(String);

pub(super) struct Creation<'a> {
    pub(super) docker: &'a Docker,
    pub(super) socket: &'a Path,
    pub(super) snapshot: &'a Snapshot,
}

impl Creation<'_> {
    /// Fails if the container's data is missing, because Docker would create it empty. Returns the
    /// missing volumes that held none.
    pub(super) async fn check_data(&self) -> anyhow::Result<Vec<VolumeView>> {
        let is_stateless = self.snapshot.label(STATELESS).is_some();
        for MountPoint { source, .. } in self.snapshot.mounts_of_kind(MountKind::Bind) {
            let exists = is_stateless || tokio::fs::try_exists(source).await?;
            ensure!(exists, "its data in {source} is missing");
        }
        let mut missing = Vec::new();
        let saved: Vec<VolumeView> = view(&self.snapshot.raw()["Volumes"]);
        let mut saved = saved.into_iter();
        for mount in self.snapshot.mounts_of_kind(MountKind::Volume) {
            let volume = saved.next().context("its saved settings lack a volume")?;
            match self.docker.inspect_volume(&mount.name).await {
                Ok(found) => {
                    let is_same = BTreeMap::from_iter(found.labels) == volume.labels
                        && BTreeMap::from_iter(found.options) == volume.options;
                    ensure!(is_same, LostVolume(volume.name));
                }
                Err(Error::DockerResponseServerError { status_code: 404, .. }) => {
                    let is_empty_or_remote = mount.is_anonymous_volume()
                        || !volume.options.is_empty()
                        || mount.is_writable() && volume.labels.contains_key(PROJECT);
                    ensure!(is_stateless && is_empty_or_remote, LostVolume(volume.name));
                    if !(self.is_standby() && mount.is_anonymous_volume()) {
                        missing.push(volume);
                    }
                }
                Err(error) => bail!(error),
            }
        }
        Ok(missing)
    }

    /// Creates the container as `name`, in place of those in `lineage`. Returns its ID.
    pub(super) async fn create(
        &self,
        name: &str,
        lineage: &str,
        inventory: Inventory<'_>,
    ) -> anyhow::Result<String> {
        let Self { docker, socket, snapshot } = *self;
        for VolumeView { name, driver, options, labels } in self.check_data().await? {
            let body =
                json!({"Name": name, "Driver": driver, "DriverOpts": options, "Labels": labels});
            raw::post(socket, "/volumes/create", &body).await?;
        }
        self.restore_networks().await?;
        let settings = &snapshot.host_config;
        let volume_owners =
            settings.volumes_from.iter().filter_map(|entry| entry.split(':').next());
        let mut copies = BTreeMap::new();
        for owner in settings.namespace_owners().chain(volume_owners) {
            if let Some(copy) = inventory.copy_of(owner) {
                copies.insert(owner, copy.id.as_str());
            }
        }
        // Docker would accept a missing owner or network, and fail at each start.
        for owner in settings.namespace_owners() {
            docker.inspect_container(copies.get(owner).copied().unwrap_or(owner), None).await?;
        }
        for network in snapshot.network_settings.networks.keys() {
            docker.inspect_network(network, None).await?;
        }
        let mut labels = snapshot.config.labels.clone();
        labels.remove(ORIGINAL);
        labels.insert(RECREATED_FROM.into(), lineage.into());
        labels.entry(IMAGE.into()).or_insert_with(|| snapshot.config.image.clone());
        let recreation = Recreation {
            snapshot,
            name,
            image: &snapshot.image,
            labels: &labels,
            copies: &copies,
            // `docker rm -v` would leave a volume that was given by its name.
            keeps_anonymous_volumes: !self.is_standby(),
        };
        for (path, body) in recreation.requests() {
            raw::post(socket, &path, &body).await?;
        }
        let id = docker.inspect_container(name, None).await?.id.context("it has no ID")?;
        let policy = json!({"RestartPolicy": snapshot.raw()["HostConfig"]["RestartPolicy"]});
        raw::post(socket, &format!("/containers/{id}/update"), &policy).await?;
        Ok(id)
    }

    /// Creates the pruned host-local networks again.
    pub(super) async fn restore_networks(&self) -> anyhow::Result<()> {
        for saved in self.snapshot.raw()["Networks"].as_array().into_iter().flatten() {
            let name = saved["Name"].as_str().context("a saved network has no name")?;
            if self.docker.inspect_network(name, None).await.is_err() {
                let mut network = saved.clone();
                network["ConfigFrom"].take();
                network["CheckDuplicate"] = true.into();
                raw::post(self.socket, "/networks/create", &network).await?;
            }
        }
        Ok(())
    }

    /// Deletes the anonymous volumes that a pruned standby has left.
    pub(super) async fn remove_old_volumes(&self) {
        for mount in &self.snapshot.mounts {
            if self.is_standby() && mount.is_anonymous_volume() {
                // The prune may have deleted it too.
                let _ = self.docker.remove_volume(&mount.name, None::<RemoveVolumeOptions>).await;
            }
        }
    }

    fn is_standby(&self) -> bool {
        self.snapshot.label(STANDBY).is_some()
    }
}
