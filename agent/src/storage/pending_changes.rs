//! Remembers the changes to containers that this agent has begun, so that the next agent completes
//! or undoes them, also after a reboot. Each is an empty file that is named by the container's ID.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The unfinished changes to this host's containers.
#[derive(Clone, Debug)]
pub struct PendingChanges(PathBuf);

#[derive(Clone, Copy)]
pub(crate) enum Change {
    /// This agent has drained the container. It never undoes an operator's drain.
    Drain,
    /// This agent has stopped the container, and must start it again.
    Restart,
}

impl PendingChanges {
    /// The changes of the agent that has this data directory.
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("pending"))
    }

    /// Removes all their files.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn forget_all(&self) -> io::Result<()> {
        if self.0.exists() { fs::remove_dir_all(&self.0) } else { Ok(()) }
    }

    pub(crate) fn add(&self, change: Change, container: &str) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        let path = self.path(change, container);
        File::create(&path)?;
        path.ancestors().take(3).try_for_each(|written| File::open(written)?.sync_all())
    }

    pub(crate) fn remove(&self, change: Change, container: &str) {
        // A file that stays only makes the agent repeat its last step.
        let _ = fs::remove_file(self.path(change, container));
    }

    /// The IDs of the containers that have this change.
    pub(crate) fn containers(&self, change: Change) -> BTreeSet<String> {
        let names =
            fs::read_dir(&self.0).into_iter().flatten().flatten().map(|file| file.file_name());
        names
            .filter_map(|name| Some(name.to_str()?.strip_suffix(change.suffix())?.into()))
            .collect()
    }

    fn path(&self, change: Change, container: &str) -> PathBuf {
        self.0.join(format!("{container}{}", change.suffix()))
    }
}

impl Change {
    fn suffix(self) -> &'static str {
        match self {
            Self::Drain => ".drain",
            Self::Restart => ".restart",
        }
    }
}
