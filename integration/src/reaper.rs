//! Removes what a lab created, and what killed test runs left behind.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::Result;
use rustix::mount::{UnmountFlags, unmount};

use crate::namespace::{self, DIRECTORY, Namespace, inode_of_net};
use crate::owner::{MARK, Owner};
use crate::process;

/// Network namespaces for a test that needs no hosts or agents. Dropping this kills their processes
/// and deletes them. After a killed run, [`reap`] does so.
#[derive(Debug)]
pub struct Namespaces(Owner);

impl Namespaces {
    /// Creates an empty set.
    ///
    /// # Errors
    /// `/proc` cannot be read.
    pub fn new() -> Result<Self> {
        Owner::next().map(Self)
    }

    /// Creates a namespace with `lo` up.
    ///
    /// # Errors
    /// `ip` fails, for example without root.
    pub fn add(&self, name: &str) -> Result<Namespace> {
        Namespace::create(&self.full_name(name))
    }

    /// The namespace that was added as `name`.
    pub fn get(&self, name: &str) -> Namespace {
        Namespace::at(Path::new(DIRECTORY).join(self.full_name(name)))
    }

    /// The name that `ip netns` shows: `name` with a unique prefix.
    pub fn full_name(&self, name: &str) -> String {
        self.0.namespace(name)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        if let Err(error) = wreck(&self.0) {
            eprintln!("cannot remove {}: {error:#}", self.0);
        }
    }
}

/// Removes the leftovers of labs whose owning process has exited, and nothing else. Returns the
/// names of those labs.
///
/// # Errors
/// A leftover cannot be removed.
pub fn reap() -> Result<Vec<String>> {
    // Take a lock, because runs that start together would remove the same leftovers.
    let turn = File::open(std::env::temp_dir())?;
    turn.lock()?;
    let left: BTreeSet<Owner> = names()
        .filter_map(|name| name.parse().ok())
        .filter(|owner: &Owner| !owner.is_alive())
        .collect();
    left.iter().try_for_each(wreck)?;
    Ok(left.iter().map(Owner::to_string).collect())
}

/// Removes a lab's processes, mounts, namespaces and directory. Resources that are already gone are
/// skipped.
///
/// # Errors
/// A resource cannot be removed.
pub fn wreck(owner: &Owner) -> Result<()> {
    let directory = owner.directory();
    let own = namespaces_of(owner);
    let mark = format!("{MARK}={owner}");
    let mut inodes: BTreeSet<u64> =
        own.iter().filter_map(|name| inode_of_net(&Path::new(DIRECTORY).join(name))).collect();
    let mounts = mounts_below(&directory);
    inodes.extend(mounts.iter().filter_map(|path| inode_of_net(path)));

    // A process may fork during the scan, so repeat the scan until it finds no process.
    loop {
        let belongs =
            |pid| net_of(pid).is_some_and(|inode| inodes.contains(&inode)) || is_marked(pid, &mark);
        let found: Vec<u32> = pids().filter(|pid| belongs(*pid)).collect();
        if found.is_empty() {
            break;
        }
        found.into_iter().try_for_each(|pid| process::kill(pid, || belongs(pid)))?;
    }
    forget_clocks();
    for path in mounts.iter().rev() {
        unmount(path, UnmountFlags::DETACH)?;
    }
    for name in own {
        process::run("ip", ["netns", "del", &name])?;
    }
    match fs::remove_dir_all(&directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Mount points at or below `directory`, parents before children.
pub(crate) fn mounts_below(directory: &Path) -> Vec<PathBuf> {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    // The fifth field is the mount point (proc_pid_mountinfo(5)). The lab's paths contain no
    // characters that the kernel would escape.
    let points = table.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from);
    points.filter(|point| point.starts_with(directory)).collect()
}

/// Processes in any of the network namespaces.
pub(crate) fn processes_in(inodes: &BTreeSet<u64>) -> Vec<u32> {
    pids().filter(|pid| net_of(*pid).is_some_and(|inode| inodes.contains(&inode))).collect()
}

/// The pid of a process's current parent, or `None` if the process is gone.
pub(crate) fn parent_of(pid: u32) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(1)?.parse().ok()
}

fn pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Whether the process's environment has the lab's mark, whichever namespace it is in. This is
/// false for a process that has exited.
fn is_marked(pid: u32, mark: &str) -> bool {
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    environment.split(|byte| *byte == 0).any(|variable| variable == mark.as_bytes())
}

/// Inode of a process's network namespace; `None` when it is gone or a zombie.
fn net_of(pid: u32) -> Option<u64> {
    let link = fs::read_link(format!("/proc/{pid}/ns/net")).ok()?;
    link.to_str()?.strip_prefix("net:[")?.strip_suffix(']')?.parse().ok()
}

fn namespaces_of(owner: &Owner) -> Vec<String> {
    namespace::named()
        .into_iter()
        .filter(|name| name.parse::<Owner>().is_ok_and(|named| named == *owner))
        .collect()
}

fn names() -> impl Iterator<Item = String> {
    let directories = fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten();
    let directories = directories.filter_map(|entry| entry.file_name().into_string().ok());
    namespace::named().into_iter().chain(directories)
}

/// Removes the per-process files that libfaketime leaves in `/dev/shm` when a process is killed.
fn forget_clocks() {
    for entry in fs::read_dir("/dev/shm").into_iter().flatten().flatten() {
        let name = entry.file_name();
        let of = name.to_str().and_then(|name| name.rsplit_once('_'));
        let Some(("faketime_shm" | "sem.faketime_sem", pid)) = of else { continue };
        if !Path::new("/proc").join(pid).exists() {
            // Another lab may already have removed the file.
            let _ = fs::remove_file(entry.path());
        }
    }
}
