//! Replaces several files of the data directory as one crash-safe step, and keeps the old ones.
//!
//! 1. The new files are written to `restore.new/new/`. After a crash here, the directory is
//!    deleted.
//! 2. `restore.new` is renamed to `restore.ready`. After a crash from here on, the next open of the
//!    data directory finishes.
//! 3. Each old file moves to `restore.ready/`, and its successor moves into place.
//! 4. `restore.ready` is renamed to `replaced.N`.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use super::repair::is_damaged_copy;
use super::{DataDir, DataDirError, RUNNING_REPLICAS, SAVED_CONTAINERS};

impl DataDir {
    /// Replaces files by those that `write` puts, durably, into the directory it is given. Returns
    /// the directory that holds the old files, if there were any.
    ///
    /// # Errors
    /// `write` or the file system fails. Either nothing has changed, or the next
    /// [`open`](Self::open) finishes the step.
    pub(crate) fn replace<E: From<DataDirError>>(
        &self,
        write: impl FnOnce(&Path) -> Result<(), E>,
    ) -> Result<Option<PathBuf>, E> {
        let staged = self.path.join(STAGED);
        let io_error = |source| DataDirError::Io { path: staged.clone(), source };
        let new = staged.join(NEW);
        DirBuilder::new().recursive(true).mode(0o700).create(&new).map_err(io_error)?;
        if let Err(error) = write(&new) {
            // If this removal fails, the next `open` removes the staging directory.
            let _ = fs::remove_dir_all(&staged);
            return Err(error);
        }
        let commit = || {
            sync(&new)?;
            sync(&staged)?;
            fs::rename(&staged, self.path.join(READY))?;
            sync(&self.path)
        };
        commit().map_err(io_error)?;
        Ok(self.finish_replacing()?)
    }

    /// Discards a replacement that was not committed, and completes one that was.
    pub(super) fn finish_replacing(&self) -> Result<Option<PathBuf>, DataDirError> {
        let staged = self.path.join(STAGED);
        let ready = self.path.join(READY);
        if staged.exists() {
            fs::remove_dir_all(&staged)
                .map_err(|source| DataDirError::Io { path: staged, source })?;
        }
        if !ready.exists() {
            return Ok(None);
        }
        swap(&self.path, &ready).map_err(|source| DataDirError::Io { path: ready, source })
    }
}

fn swap(data: &Path, ready: &Path) -> io::Result<Option<PathBuf>> {
    let new = ready.join(NEW);
    if new.exists() {
        for entry in fs::read_dir(&new)?.collect::<io::Result<Vec<_>>>()? {
            let current = data.join(entry.file_name());
            if current.try_exists()? {
                fs::rename(&current, ready.join(entry.file_name()))?;
                sync(ready)?;
            }
            fs::rename(entry.path(), &current)?;
        }
        sync(data)?;
        fs::remove_dir(&new)?;
    }
    let mut kept = None;
    if fs::read_dir(ready)?.next().is_none() {
        fs::remove_dir(ready)?;
    } else {
        let mut names = (1_u32..).map(|number| data.join(format!("{REPLACED}{number}")));
        kept = names.find(|path| !path.exists());
        fs::rename(ready, kept.as_ref().ok_or(io::ErrorKind::AlreadyExists)?)?;
    }
    sync(data)?;
    Ok(kept)
}

/// Deletes the copies that restores and repairs have left in a data directory, and what the agent
/// has saved about containers. They hold keys and secrets.
///
/// # Errors
/// A copy cannot be deleted.
pub fn remove_copies(data_dir: &Path) -> io::Result<()> {
    if !data_dir.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_replaced = name.strip_prefix(REPLACED).is_some_and(|n| n.parse::<u32>().is_ok());
        if is_replaced
            || [STAGED, READY, SAVED_CONTAINERS, RUNNING_REPLICAS].contains(&name.as_str())
        {
            fs::remove_dir_all(entry.path())?;
        } else if is_damaged_copy(&name) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

const STAGED: &str = "restore.new";
const READY: &str = "restore.ready";
const NEW: &str = "new";
const REPLACED: &str = "replaced.";

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens a data directory that holds these files, and lists its files afterwards.
    fn after_open(files: &[(&str, &str)]) -> Vec<String> {
        let temp = tempfile::tempdir().expect("a temporary directory");
        for (name, text) in files {
            let path = temp.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("writable");
            fs::write(path, text).expect("writable");
        }
        DataDir::open(temp.path()).expect("writable");
        assert!(!temp.path().join(STAGED).exists() && !temp.path().join(READY).exists());
        let read = |name: &str| {
            Some(format!("{name}={}", fs::read_to_string(temp.path().join(name)).ok()?))
        };
        ["a", "b", "replaced.1/a", "replaced.1/b"].into_iter().filter_map(read).collect()
    }

    #[test]
    fn a_crash_at_any_step_leaves_all_old_or_all_new_files() {
        let staged = [("a", "old"), ("b", "old"), ("restore.new/new/a", "new")];
        assert_eq!(after_open(&staged), ["a=old", "b=old"]);

        let (new_a, new_b) = (("restore.ready/new/a", "new"), ("restore.ready/new/b", "new"));
        let (old_a, old_b) = (("restore.ready/a", "old"), ("restore.ready/b", "old"));
        for crashed in [
            [("a", "old"), ("b", "old"), new_a, new_b],
            [old_a, ("b", "old"), new_a, new_b],
            [old_a, ("b", "old"), ("a", "new"), new_b],
            [old_a, old_b, ("a", "new"), new_b],
            [old_a, old_b, ("a", "new"), ("b", "new")],
        ] {
            let all_new = ["a=new", "b=new", "replaced.1/a=old", "replaced.1/b=old"];
            assert_eq!(after_open(&crashed), all_new, "{crashed:?}");
        }
    }

    #[test]
    fn only_copies_are_removed() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(temp.path().join("replaced.1")).expect("writable");
        for name in ["replaced.1/node.key", "seal.key.damaged.2", "notes.damaged", "replaced.txt"] {
            fs::write(temp.path().join(name), "").expect("writable");
        }
        remove_copies(temp.path()).expect("removable");
        assert_eq!(fs::read_dir(temp.path()).expect("readable").count(), 2);
        assert!(temp.path().join("notes.damaged").exists());
    }
}
