//! The demo's directory: a lock that allows one demo at a time, and the cleanup of processes,
//! mounts, namespaces and files.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use api::error::Failure;
use keeper::FileId;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};

use super::fabric::{self, Fabric};
use crate::host::processes;

/// Exclusive ownership of the demo's directory.
pub(super) struct DemoLock {
    _lock: File,
}

impl DemoLock {
    /// Takes the lock, and removes the leftovers of a demo that was killed.
    ///
    /// # Errors
    /// Another demo is running.
    pub(super) fn take() -> anyhow::Result<Self> {
        match Self::try_take()? {
            LockAttempt::Acquired(lock) => {
                clear()?;
                Ok(lock)
            }
            LockAttempt::Held(pid) => Err(Failure::new("a demo is already running")
                .because_of(format!("it was started by process {pid}"))
                .hint("`overlayd demo down` stops it")
                .into()),
        }
    }

    /// Removes the demo and everything in it.
    pub(super) fn remove(self) -> anyhow::Result<()> {
        clear()?;
        // Unlink the lock file last, while holding it. `try_take` detects a lock on an unlinked
        // file.
        fs::remove_dir_all(DIRECTORY).with_context(|| format!("cannot remove {DIRECTORY}"))
    }

    fn try_take() -> anyhow::Result<LockAttempt> {
        let path = Path::new(DIRECTORY).join(LOCK);
        let unusable = || format!("cannot use {}", path.display());
        loop {
            fs::create_dir_all(DIRECTORY).with_context(unusable)?;
            let mut options = OpenOptions::new();
            options.read(true).write(true).create(true).truncate(false).mode(0o600);
            let mut lock = match options.open(&path) {
                // Another demo has just exited and removed the directory.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.with_context(unusable)?,
            };
            match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => {}
                Err(Errno::WOULDBLOCK) => {
                    let mut pid = String::new();
                    lock.read_to_string(&mut pid).with_context(unusable)?;
                    return Ok(LockAttempt::Held(pid.trim().parse().unwrap_or(0)));
                }
                Err(errno) => return Err(io::Error::from(errno)).with_context(unusable),
            }
            let still_there = fs::metadata(&path)
                .is_ok_and(|at_path| lock.metadata().is_ok_and(|held| held.ino() == at_path.ino()));
            if !still_there {
                continue;
            }
            lock.set_len(0).with_context(unusable)?;
            lock.rewind().with_context(unusable)?;
            writeln!(lock, "{}", std::process::id()).with_context(unusable)?;
            return Ok(LockAttempt::Acquired(Self { _lock: lock }));
        }
    }
}

/// The result of trying to take the lock.
enum LockAttempt {
    /// This process now holds the lock.
    Acquired(DemoLock),
    /// The process with this PID holds it.
    Held(u32),
}

/// Stops and removes the demo, from any process.
pub(super) fn down() -> anyhow::Result<()> {
    if !Path::new(DIRECTORY).exists() && Fabric::existing().is_empty() {
        return Ok(());
    }
    if let LockAttempt::Held(pid) = DemoLock::try_take()? {
        // The demo cleans up when it exits. If it has to be killed, the cleanup happens below.
        let process = processes::find(pid).context("cannot find the process of the demo")?;
        processes::end(process.as_slice(), END_DEADLINE).context("cannot stop the demo")?;
    }
    match DemoLock::try_take()? {
        LockAttempt::Acquired(lock) => lock.remove(),
        LockAttempt::Held(pid) => {
            Err(Failure::new(format!("another demo was started meanwhile, by process {pid}"))
                .hint("try again")
                .into())
        }
    }
}

/// Stops the demo's processes, and removes its mounts, namespaces and all files except the lock.
fn clear() -> anyhow::Result<()> {
    let names = Fabric::existing();
    // Keep the namespaces open during the cleanup. The kernel reuses the inode number of a freed
    // namespace, possibly for one that does not belong to the demo.
    let mut open = BTreeMap::new();
    // Stop processes in a loop, because an agent may restart its keeper or create a sandbox before
    // it exits.
    let mounts = loop {
        let mounts =
            mounts(&fs::read_to_string("/proc/self/mountinfo").context("cannot read mounts")?);
        let places = mounts.iter().cloned().chain(names.iter().map(|name| fabric::path(name)));
        for file in places.filter_map(|path| File::open(path).ok()) {
            let id = FileId::of(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd())));
            open.insert(id.context("cannot identify a namespace")?, file);
        }
        let namespaces = open.keys().copied().collect();
        let running = processes::inside(&namespaces).context("cannot list processes")?;
        if running.is_empty() {
            break mounts;
        }
        processes::end(&running, STOP_TIMEOUT).context("cannot stop the demo's processes")?;
    };
    drop(open);

    for mount in mounts.iter().rev() {
        match unmount(mount, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) | Err(Errno::INVAL | Errno::NOENT) => {}
            Err(errno) => {
                return Err(io::Error::from(errno))
                    .with_context(|| format!("cannot unmount {}", mount.display()));
            }
        }
    }
    for name in names {
        Fabric::remove(&name)?;
    }
    for entry in fs::read_dir(DIRECTORY).into_iter().flatten().flatten() {
        if entry.file_name() == LOCK {
            continue;
        }
        let path = entry.path();
        let removed =
            if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

/// Mount points below the demo's directory, in the order they were mounted
/// (`proc_pid_mountinfo(5)`, field 5).
fn mounts(mountinfo: &str) -> Vec<PathBuf> {
    let points = mountinfo.lines().filter_map(|line| line.split(' ').nth(4));
    points.map(PathBuf::from).filter(|point| point.starts_with(DIRECTORY)).collect()
}

/// A host's directory: its agent's data and run dirs and its log.
pub(super) fn host(number: u8) -> PathBuf {
    Path::new(DIRECTORY).join(format!("h{number}"))
}

/// The demo's directory.
pub(super) const DIRECTORY: &str = "/run/overlayd-demo";
const LOCK: &str = "lock";
/// How long a process has to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the demo may take to remove itself.
const END_DEADLINE: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_of_the_demo_are_found() {
        let mountinfo = "\
            22 1 0:21 / /run rw,nosuid - tmpfs tmpfs rw\n\
            90 22 0:4 net:[4026532601] /run/overlayd-demo/h1/run/netns/net-1048577 rw - nsfs nsfs rw\n\
            91 22 0:4 net:[4026532602] /run/overlayd-demonstration/netns/x rw - nsfs nsfs rw\n";
        assert_eq!(mounts(mountinfo), [Path::new("/run/overlayd-demo/h1/run/netns/net-1048577")]);
    }
}
