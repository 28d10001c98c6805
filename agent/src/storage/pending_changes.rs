//! Remembers the changes to containers that this agent has begun, so that the next agent completes
//! or undoes them. Each is a file that is named by the container's ID.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The unfinished changes to this host's containers.
#[derive(Clone, Debug)]
pub struct PendingChanges {
    /// In the run directory: a drain ends with a reboot, and must work on a full disk.
    drains: PathBuf,
    /// In the data directory, because a restart is also completed after a reboot.
    restarts: PathBuf,
}

#[derive(Clone, Copy)]
pub(crate) enum Change {
    /// This agent has drained the container. It never undoes an operator's drain.
    Drain,
    /// This agent must stop the container if it still runs, and start it again.
    Restart,
    /// Once the container runs, this agent must restart the sidecars that started before it.
    Sidecars,
}

impl PendingChanges {
    /// The changes of the agent that has these directories.
    pub fn new(data_dir: &Path, run_dir: &Path) -> Self {
        Self { drains: run_dir.join("drains"), restarts: data_dir.join("pending") }
    }

    /// Removes all their files.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn forget_all(&self) -> io::Result<()> {
        let directories = [&self.drains, &self.restarts].into_iter();
        directories.filter(|directory| directory.exists()).try_for_each(fs::remove_dir_all)
    }

    /// Fails on a full disk, which would still accept an empty file.
    pub(crate) fn add(&self, change: Change, container: &str) -> io::Result<()> {
        self.write(change, container, "\n")
    }

    /// Adds a [`Change::Restart`] for a sidecar whose owner has restarted.
    pub(crate) fn add_sidecar_restart(&self, container: &str) -> io::Result<()> {
        self.write(Change::Restart, container, SIDECAR)
    }

    pub(crate) fn has_sidecar_restart(&self, container: &str) -> bool {
        fs::read_to_string(self.path(Change::Restart, container)).is_ok_and(|text| text == SIDECAR)
    }

    fn write(&self, change: Change, container: &str, text: &str) -> io::Result<()> {
        fs::create_dir_all(self.directory(change))?;
        let path = self.path(change, container);
        fs::write(&path, text).inspect_err(|_| self.remove(change, container))?;
        path.ancestors().take(3).try_for_each(|written| File::open(written)?.sync_all())
    }

    pub(crate) fn remove(&self, change: Change, container: &str) {
        // A file that stays only makes the agent repeat its last step.
        let _ = fs::remove_file(self.path(change, container));
    }

    /// The IDs of the containers that have this change.
    pub(crate) fn containers(&self, change: Change) -> BTreeSet<String> {
        let names = fs::read_dir(self.directory(change))
            .into_iter()
            .flatten()
            .flatten()
            .map(|file| file.file_name());
        names
            .filter_map(|name| Some(name.to_str()?.strip_suffix(change.suffix())?.into()))
            .collect()
    }

    fn directory(&self, change: Change) -> &Path {
        match change {
            Change::Drain => &self.drains,
            Change::Restart | Change::Sidecars => &self.restarts,
        }
    }

    fn path(&self, change: Change, container: &str) -> PathBuf {
        self.directory(change).join(format!("{container}{}", change.suffix()))
    }
}

impl Change {
    fn suffix(self) -> &'static str {
        match self {
            Self::Drain => ".drain",
            Self::Restart => ".restart",
            Self::Sidecars => ".sidecars",
        }
    }
}

/// The content of the file of a sidecar's restart.
const SIDECAR: &str = "sidecar\n";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pending_restart_keeps_its_reason() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let pending = PendingChanges::new(directory.path(), directory.path());
        pending.add(Change::Restart, "unhealthy")?;
        pending.add_sidecar_restart("follower")?;
        assert_eq!(pending.containers(Change::Restart).len(), 2);
        assert!(pending.has_sidecar_restart("follower"));
        assert!(!pending.has_sidecar_restart("unhealthy"));
        Ok(())
    }

    #[test]
    fn a_drain_is_remembered_without_the_data_directory() -> io::Result<()> {
        let run_dir = tempfile::tempdir()?;
        let open = || PendingChanges::new(Path::new("/dev/null"), run_dir.path());
        open().add(Change::Drain, "abc")?;
        assert_eq!(open().containers(Change::Drain), ["abc".to_owned()].into());
        open().forget_all()?;
        assert!(open().containers(Change::Drain).is_empty());
        Ok(())
    }
}
