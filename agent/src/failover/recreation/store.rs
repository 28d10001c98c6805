//! The saved settings of this host's containers. They include environments, so only root can read
//! them.
//!
//! `ID.json` is the output of `docker container inspect`, with its inspected volumes under `Volumes`
//! and its host-local networks under `Networks`. The empty file `ID.start` marks a replica that
//! awaits a start.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use api::compose::PROJECT;
use failover::Container;
use inspection::{MountKind, Snapshot};
use keeper::docker::DRIVER;
use keeper::paths::allow_missing;
use serde_json::Value;
use tracing::warn;

use crate::docker_engine::raw;
use crate::storage::data_dir::write_whole;

/// What is kept in memory of a saved container.
#[derive(Clone)]
pub(super) struct Saved {
    pub(super) container: Container,
    /// The ID of its image.
    pub(super) image: String,
}

pub(super) struct Store {
    directory: PathBuf,
    /// By full ID.
    pub(super) saved: BTreeMap<String, Saved>,
    /// Whether a file could not be read, so that its image is unknown.
    pub(super) is_incomplete: bool,
}

impl Store {
    /// Reads the directory, and deletes the files that are damaged or incomplete.
    pub(super) fn open(directory: PathBuf) -> Self {
        let files = fs::read_dir(&directory).into_iter().flatten().flatten();
        let mut store = Self { directory, saved: BTreeMap::new(), is_incomplete: false };
        for path in files.map(|file| file.path()).filter(|path| path.is_file()) {
            let id = path.file_stem().unwrap_or_default().to_string_lossy();
            match store.read(&id) {
                Ok(snapshot) => store.remember(&snapshot),
                Err(error)
                    if error.raw_os_error().is_some()
                        && error.kind() != io::ErrorKind::NotFound =>
                {
                    warn!(path = %path.display(), %error, "cannot read a saved container");
                    store.is_incomplete = true;
                }
                Err(error) => {
                    warn!(path = %path.display(), %error, "deleting a damaged saved container");
                    store.forget(&id);
                }
            }
        }
        store
    }

    /// Saves an existing container, or saves it again.
    pub(super) async fn save(&mut self, socket: &Path, id: &str) -> anyhow::Result<()> {
        let snapshot = Snapshot::new(raw::get(socket, &format!("/containers/{id}/json")).await?);
        ensure!(snapshot.id == id, "Docker has described another container");
        let mut volumes = Vec::new();
        for mount in snapshot.mounts_of_kind(MountKind::Volume) {
            volumes.push(raw::get(socket, &format!("/volumes/{}", mount.name)).await?);
        }
        let mut networks = Vec::new();
        for name in snapshot.network_settings.networks.keys() {
            let network = raw::get(socket, &format!("/networks/{name}")).await?;
            // The agent restores the cluster's networks anyway.
            if network["Driver"] != DRIVER
                && network["Labels"][PROJECT].as_str() == snapshot.label(PROJECT)
            {
                networks.push(network);
            }
        }
        let mut json = snapshot.raw().clone();
        json["Volumes"] = volumes.into();
        json["Networks"] = networks.into();
        self.write(id, &json).context("cannot write its settings to the data directory")?;
        self.remember(&snapshot);
        Ok(())
    }

    pub(super) fn read(&self, id: &str) -> io::Result<Snapshot> {
        read(&self.directory, id)
    }

    /// Records whether a replica awaits a start. A full disk usually accepts an empty file.
    pub(super) fn set_awaits_start(&mut self, id: &str, awaits_start: bool) {
        let path = self.path(id, "start");
        let Some(saved) = self.saved.get_mut(id) else { return };
        saved.container.has_failed_start = awaits_start;
        let written =
            if awaits_start { fs::write(path, "") } else { allow_missing(fs::remove_file(path)) };
        if let Err(error) = written {
            warn!(container = id, %error, "cannot record whether a replica awaits its start");
        }
    }

    pub(super) fn forget(&mut self, id: &str) {
        self.saved.remove(id);
        for extension in ["start", "json", "new"] {
            if let Err(error) = allow_missing(fs::remove_file(self.path(id, extension))) {
                warn!(container = id, %error, "cannot delete a container's saved settings");
            }
        }
    }

    fn write(&self, id: &str, json: &Value) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        write_whole(&self.path(id, "json"), json.to_string().as_bytes()).inspect_err(|_| {
            let _ = fs::remove_file(self.path(id, "new"));
        })
    }

    fn remember(&mut self, snapshot: &Snapshot) {
        let container = Container {
            id: snapshot.id.clone(),
            name: Container::complete_name(snapshot.name.trim_start_matches('/')).to_owned(),
            labels: snapshot.config.labels.clone(),
            networks: snapshot.network_settings.networks.keys().cloned().collect(),
            namespace_owners: snapshot.host_config.namespace_owners().map(str::to_owned).collect(),
            has_failed_start: self.path(&snapshot.id, "start").exists(),
            ..Container::default()
        };
        self.saved.insert(snapshot.id.clone(), Saved { container, image: snapshot.image.clone() });
    }

    fn path(&self, id: &str, extension: &str) -> PathBuf {
        self.directory.join(format!("{id}.{extension}"))
    }
}

pub(super) fn read(directory: &Path, id: &str) -> io::Result<Snapshot> {
    let bytes = fs::read(directory.join(format!("{id}.json")))?;
    let snapshot = Snapshot::new(serde_json::from_slice(&bytes)?);
    if snapshot.id == id && !snapshot.image.is_empty() {
        Ok(snapshot)
    } else {
        Err(io::Error::other("the file does not describe that container"))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use serde_json::json;

    use super::*;

    #[test]
    fn intact_files_are_private_and_the_others_are_deleted() -> io::Result<()> {
        let parent = tempfile::Builder::new().prefix("ovt-").tempdir()?;
        let directory = parent.path().join("containers");
        Store::open(directory.clone()).write("a", &json!({"Id": "a", "Image": "sha256:1"}))?;
        let other_id = r#"{"Id": "a", "Image": "sha256:2"}"#;
        for (name, text) in [("b.json", "{"), ("c.json", other_id), ("d.new", ""), ("e.start", "")]
        {
            fs::write(directory.join(name), text)?;
        }
        Store::open(directory.clone()).set_awaits_start("a", true);

        let mut store = Store::open(directory.clone());
        assert!(store.saved.keys().eq(["a"]));
        assert!(store.saved["a"].container.has_failed_start);
        assert_eq!(store.saved["a"].image, "sha256:1");
        for path in [&directory, &store.path("a", "json")] {
            assert_eq!(path.metadata()?.permissions().mode() & 0o077, 0);
        }
        store.forget("a");
        assert_eq!(fs::read_dir(directory)?.count(), 0);
        Ok(())
    }
}
