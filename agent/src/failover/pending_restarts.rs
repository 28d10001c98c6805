//! Remembers the restarts that have begun, so that the next agent completes them. Each is an empty
//! file in the run directory, named by the container's ID.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The restarts of unhealthy containers that have not completed.
#[derive(Clone, Debug)]
pub struct PendingRestarts(PathBuf);

impl PendingRestarts {
    /// The restarts of the agent that has this run directory.
    pub fn new(run_dir: &Path) -> Self {
        Self(run_dir.join("restarts"))
    }

    /// Removes all their files.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn forget_all(&self) -> io::Result<()> {
        if self.0.exists() { fs::remove_dir_all(&self.0) } else { Ok(()) }
    }

    pub(super) fn add(&self, container: &str) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        fs::write(self.0.join(container), "")
    }

    pub(super) fn remove(&self, container: &str) {
        // A file that stays only causes another restart.
        let _ = fs::remove_file(self.0.join(container));
    }

    pub(super) fn all(&self) -> BTreeSet<String> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }
}
