//! Provides and checks what containers mount on a host, and removes copies that none mounts.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use api::error::Failure;

use super::operation::HostOperation;
use super::script::strings;
use super::shell::{failed, within};
use super::{Host, MIN_BYTES_PER_SECOND};
use crate::files::comparison::{Comparison, Permissions};
use crate::files::{self, Bundle};
use crate::model::{Service, random_hex};
use crate::supervisor::waiting_for;

/// The time limit of an upload, besides the time that its size needs.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(180);
const UPLOAD_BUFFER_BYTES: usize = 256 << 10;

impl Host {
    /// Copies files into a new private directory, and returns its path, or "" if there are none.
    pub(crate) async fn upload(&self, bundle: &Bundle) -> Result<String, Failure> {
        if bundle.is_empty() {
            return Ok(String::new());
        }
        self.upload_even_if_empty(bundle).await
    }

    pub(crate) async fn upload_even_if_empty(&self, bundle: &Bundle) -> Result<String, Failure> {
        let limit = UPLOAD_TIMEOUT + Duration::from_secs(bundle.bytes() / MIN_BYTES_PER_SECOND);
        let upload = self.shell.repeat(async || within(limit, self.unpack(bundle)).await);
        let result = waiting_for(|| format!("the upload of files to {}", self.name), upload).await;
        let directory = result.map_err(self.cannot("store the service's files"))?;
        if !self.sets_owners() {
            for (permissions, paths) in bundle.restricted_paths() {
                self.set_permissions(&directory, &paths, permissions).await?;
            }
        }
        Ok(directory)
    }

    /// Compares an earlier upload with the files of the same version.
    pub(crate) async fn compare_copy(
        &self,
        directory: &str,
        bundle: &Bundle,
    ) -> Result<Comparison, Failure> {
        let inspect = HostOperation::InspectCopy { directory: directory.to_owned() };
        let listing = self.shell.run(&inspect, &bundle.paths()).await;
        Ok(bundle.compare(&listing.map_err(self.cannot("inspect the copied files"))?))
    }

    /// Changes entries of an upload. Each of the `paths` is followed by a null byte.
    pub(crate) async fn set_permissions(
        &self,
        directory: &str,
        paths: &[u8],
        permissions: Permissions,
    ) -> Result<(), Failure> {
        let Permissions { mode, owner: (user, group) } = permissions;
        let set = HostOperation::SetPermissions {
            directory: directory.to_owned(),
            size: paths.len(),
            mode: format!("{mode:o}"),
            owner: format!("{user}:{group}"),
        };
        self.change(&set, paths).await.map_err(self.cannot("set the permissions of copied files"))
    }

    /// The home directory of the user that scripts run as.
    pub(crate) fn home(&self) -> &str {
        &self.facts.home
    }

    /// Whether all copied files get their owners on this host.
    pub(crate) fn sets_owners(&self) -> bool {
        self.facts.is_root
    }

    /// Streams the files into a new directory. Nothing else uses it, so this needs no lock.
    async fn unpack(&self, bundle: &Bundle) -> io::Result<String> {
        // The name is random, because a digest would allow guessing a weak secret.
        let directory = self.state_path(&format!("files/{}", random_hex::<8>()?));
        let upload = HostOperation::Upload { directory: directory.clone() };
        let process = self.shell.open(&upload).await?;
        let (writer, reader) = tokio::io::duplex(UPLOAD_BUFFER_BYTES);
        let (written, unpacked) =
            tokio::join!(bundle.write_archive(self.sets_owners(), writer), process.finish(reader));
        match written {
            // `tar` may exit before it has read the last padding.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            _ => unpacked.map(|_| directory),
        }
    }

    /// Checks that the host has the volumes, networks and paths that a deployment does not create.
    pub(crate) async fn check_mounts(&self, service: &Service) -> Result<(), Failure> {
        self.check_mounts_except(service, &BTreeSet::new()).await
    }

    /// As [`Self::check_mounts`], without the volumes that a move will bring.
    pub(crate) async fn check_mounts_except(
        &self,
        service: &Service,
        arriving: &BTreeSet<String>,
    ) -> Result<(), Failure> {
        if let Some(socket) = &service.socket {
            socket.require_node(&service.key, &self.name)?;
        }
        let mut required = prerequisites(service);
        required.retain(|[kind, name]| kind != "volume" || !arriving.contains(name));
        if required.is_empty() {
            return Ok(());
        }
        let hint = "create it there, or add a placement constraint that excludes the host";
        let result = self.shell.query(&HostOperation::CheckMounts { required }).await;
        let what = format!("cannot run {} on {}", service.key, self.name);
        result.map(drop).map_err(failed(what, hint))
    }

    /// Requires the files at `paths` under `base`.
    pub(crate) async fn check_seeded(
        &self,
        paths: impl Iterator<Item = &String>,
        base: &str,
    ) -> Result<(), Failure> {
        for path in paths.map(|path| files::join(base, path)) {
            if self.lacks(&path).await.map_err(self.cannot(&format!("look for {path}")))? {
                return Err(Failure::new(format!("{} lacks {path}", self.name))
                    .because_of("it is a writable mount, whose data a saved release cannot replace")
                    .hint("copy it there, or deploy from the files"));
            }
        }
        Ok(())
    }

    /// Removes the copied files that no container of the project mounts.
    pub(crate) async fn clean(&self) -> Result<(), Failure> {
        for directory in self.all_state_paths(&self.project, "files") {
            self.clean_directory(directory).await?;
        }
        Ok(())
    }

    /// Removes an unused upload that [`Self::clean`] does not cover, as one in another user's home
    /// directory. Returns whether it may remain.
    pub(crate) async fn clean_foreign(&self, upload: &str) -> bool {
        let Some((parent, _)) = upload.rsplit_once('/') else { return false };
        let is_covered =
            self.all_state_paths(&self.project, "files").iter().any(|own| own == parent);
        if is_covered || !parent.ends_with(&format!("/{}/files", self.project)) {
            return false;
        }
        // Usually only root may do this, and the check below covers a failure.
        let _ = self.clean_directory(parent.to_owned()).await;
        !self.lacks(upload).await.unwrap_or(false)
    }

    async fn clean_directory(&self, directory: String) -> Result<(), Failure> {
        if self.lacks(&directory).await.map_err(self.cannot("look for unused files"))? {
            return Ok(());
        }
        let containers = self.list().await?;
        let binds = containers.iter().flat_map(|container| container.binds.values());
        let kept = strings(binds.filter_map(|path| path.rsplit('/').nth(1)));
        let clean = HostOperation::CleanDirectory { directory, kept };
        self.change(&clean, &[]).await.map_err(self.cannot("remove unused files"))
    }

    /// Whether the host is known to have nothing at `path`.
    pub(crate) async fn lacks(&self, path: &str) -> io::Result<bool> {
        Ok(!self.shell.query(&HostOperation::LacksPath { path: path.to_owned() }).await?.is_empty())
    }

    /// Whether the user sees a directory at `path`.
    pub(crate) async fn has_directory(&self, path: &str) -> Result<bool, Failure> {
        let output = self.shell.query(&HostOperation::HasDirectory { path: path.to_owned() }).await;
        Ok(!output.map_err(self.cannot(&format!("look for {path}")))?.is_empty())
    }
}

/// Returns what the host must have. Paths that appear later are left out: those under `/run`,
/// discovery directories in any run directory, and those that another service creates by writing.
fn prerequisites(service: &Service) -> Vec<[String; 2]> {
    let mut required = Vec::new();
    for (key, volume) in service.volume_definitions() {
        if volume.external {
            required.push(["volume", volume.name.unwrap_or(key)].map(str::to_owned));
        }
    }
    for (key, network) in service.network_definitions() {
        let name = network.name.unwrap_or(key);
        if network.external && !service.overlay_networks.contains(name) {
            required.push(["network", name].map(str::to_owned));
        }
    }
    for mount in service.settings().volumes {
        let source = mount.source;
        let is_discovery = |name: &String| Path::new(source).ends_with(format!("discovery/{name}"));
        let is_runtime = ["/run", "/var/run"].iter().any(|run| Path::new(source).starts_with(run))
            || service.overlay_networks.iter().any(is_discovery);
        let is_data = service.mounts.iter().any(|data| mount.target == data.target);
        // Docker would create an empty directory in place of shared storage that is not mounted.
        let is_shared = service.shared_mounts().any(|shared| mount.target == shared.target);
        let is_never_created = service.is_swarm() && mount.bind.create_host_path == Some(false);
        let is_input = mount.read_only && !is_data;
        let must_exist = is_shared || (is_input || is_never_created) && !is_runtime;
        if source.starts_with('/') && must_exist {
            required.push(["path", source].map(str::to_owned));
        }
    }
    required
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::host::shell::Shell;

    #[tokio::test]
    async fn seeding_never_overwrites_a_file_or_leaves_a_partial_one() -> io::Result<()> {
        let (directory, shell) = (tempfile::tempdir()?, Shell::local());
        let path = format!("{}/acme.json", directory.path().display());
        let seed = HostOperation::Seed {
            path: path.clone(),
            size: 3,
            mode: "640".into(),
            owner: "0:0".into(),
        };
        assert!(shell.run(&seed, b"o").await.is_err());
        shell.run(&seed, b"one").await?;
        shell.run(&seed, b"two").await?;
        assert_eq!(fs::read_to_string(&path)?, "one");
        assert_eq!(fs::read_dir(directory.path())?.count(), 1);
        Ok(())
    }
}
