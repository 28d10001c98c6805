//! Keeps the agent's recreations and renames of containers apart from deployments.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, ensure};
use gossip::NodeId;
use rustix::fs::{Mode, OFlags};

/// While it exists, no command changes the project on this host. One that starts waits for it.
pub(crate) struct ProjectLock {
    _directory: File,
}

impl ProjectLock {
    /// Takes the lock of a project, or fails if a command has it.
    pub(crate) fn take(node: NodeId, project: &str) -> anyhow::Result<Self> {
        api::names::check_project_name(project)?;
        let path = format!("{}.busy", api::compose::lock_prefix(&node.to_string(), project));
        Ok(Self { _directory: lock_either(&path, &path.replacen("/tmp", "/dev/shm", 1))? })
    }
}

/// Locks the directory on the disk, or the one in memory if the disk is full. A command does the
/// same, so the other one must be free.
fn lock_either(on_disk: &str, in_memory: &str) -> anyhow::Result<File> {
    let (lock, other) = match create(on_disk) {
        Ok(lock) => (lock, in_memory),
        Err(_) => (create(in_memory)?, on_disk),
    };
    let is_free =
        lock.try_lock().is_ok() && open(other).ok().is_none_or(|other| other.try_lock().is_ok());
    ensure!(is_free, "a command is changing its project");
    Ok(lock)
}

fn create(path: &str) -> anyhow::Result<File> {
    let is_new = fs::create_dir(path).is_ok();
    let directory = open(path).with_context(|| format!("cannot open {path}"))?;
    if is_new {
        directory.set_permissions(Permissions::from_mode(0o755))?;
    }
    Ok(directory)
}

/// Opens a directory at a path that any user can create.
fn open(path: &str) -> std::io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_in_memory_still_excludes_others_once_the_disk_has_space() {
        let root = tempfile::TempDir::with_prefix("ovt-lock-").expect("it works");
        let path = |name: &str| format!("{}/{name}", root.path().display());
        let take = || lock_either(&path("disk/lock"), &path("memory"));
        let held = take().expect("it works");
        assert!(take().is_err());
        fs::create_dir(path("disk")).expect("it works");
        assert!(take().is_err());
        held.unlock().expect("it works");
        assert!(take().is_ok());
    }
}
