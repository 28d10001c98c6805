//! Terminates the processes that a command leaves behind.
//!
//! `overlayd run` is a child subreaper, so orphans are reparented to it and everything that the
//! command starts remains its descendant. `overlayd run` cannot clean up if it is killed with
//! SIGKILL, so a watchdog process waits for that case and kills whatever is in the sandbox's UTS or
//! mount namespace. The watchdog ignores the network namespace, which other programs enter with `ip
//! netns exec`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use keeper::FileId;
use keeper::process;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, pidfd_send_signal, set_child_subreaper, waitpid,
};

/// Adopts the command's orphans. Dropping it terminates all descendants, which blocks until they
/// have exited.
pub(super) struct Reaper {
    /// Children that predate the command, such as the `tee` in `overlayd run ... > >(tee log)`.
    /// They are not terminated.
    inherited: BTreeSet<u32>,
    watchdog: Option<Child>,
}

impl Reaper {
    /// Makes this process a subreaper. Call it before the command is started.
    pub(super) fn new() -> io::Result<Self> {
        set_child_subreaper(Some(getpid()))?;
        Ok(Self { inherited: children().into_iter().collect(), watchdog: None })
    }

    /// Starts the watchdog for the sandbox of `pid`, a child that is already in its new namespaces.
    pub(super) fn start_watchdog(&mut self, pid: u32) -> io::Result<()> {
        let mut command = Command::new("/proc/self/exe");
        command.arg("sandbox-exec");
        // The watchdog inherits these descriptors, so the kernel cannot reuse the namespaces' inode
        // numbers.
        let mut namespaces = Vec::new();
        for name in NAMESPACES {
            let namespace = File::open(format!("/proc/{pid}/ns/{name}"))?;
            fcntl_setfd(&namespace, FdFlags::empty())?;
            command.arg(format!("--watchdog={}", namespace.as_raw_fd()));
            namespaces.push(namespace);
        }
        // Give the watchdog its own process group, so that it survives a SIGKILL to our group.
        command.process_group(0).current_dir("/");
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        self.watchdog = Some(command.spawn()?);
        Ok(())
    }

    /// Reaps the children that have exited, except those whose exit status other code waits for.
    pub(super) fn reap(&mut self, is_awaited: impl Fn(u32) -> bool) {
        for child in children() {
            if is_awaited(child) || self.is_watchdog(child) {
                continue;
            }
            let pid = i32::try_from(child).ok().and_then(Pid::from_raw);
            if pid.is_some_and(|pid| matches!(waitpid(Some(pid), WaitOptions::NOHANG), Ok(Some(_))))
            {
                self.inherited.remove(&child);
            }
        }
    }

    fn is_watchdog(&self, pid: u32) -> bool {
        self.watchdog.as_ref().is_some_and(|watchdog| watchdog.id() == pid)
    }

    /// The running descendants, without those outside the sandbox: the watchdog, inherited children
    /// and their orphans.
    fn leftovers(&mut self) -> Vec<Entry> {
        self.reap(|_| false);
        let mut roots = children();
        roots.retain(|pid| {
            !self.inherited.contains(pid) && !self.is_watchdog(*pid) && !shares_our_namespaces(*pid)
        });
        if roots.is_empty() { Vec::new() } else { subtrees(|pid| roots.contains(&pid)) }
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        for entry in self.leftovers() {
            entry.signal(Signal::TERM);
            // A stopped process handles SIGTERM only after it is continued.
            entry.signal(Signal::CONT);
        }
        let deadline = Instant::now() + GRACE_PERIOD;
        while !self.leftovers().is_empty() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        kill_all(|| self.leftovers());
        if let Some(watchdog) = &mut self.watchdog {
            let _ = watchdog.kill();
            let _ = watchdog.wait();
        }
    }
}

/// Runs the watchdog: waits until stdin is closed, then kills all processes in the namespaces that
/// `descriptors` refer to.
///
/// # Errors
/// A descriptor is not open, or refers to a namespace of the watchdog itself, which cannot be a
/// sandbox's.
pub(super) fn watchdog(descriptors: &[i32]) -> io::Result<()> {
    // A link such as `uts:[4026531838]` identifies a namespace at half the cost of `stat(2)`.
    let id = |path: String| fs::read_link(path).map(PathBuf::into_os_string);
    let sandbox = descriptors.iter().map(|fd| id(format!("/proc/self/fd/{fd}")));
    let sandbox = sandbox.collect::<io::Result<Vec<_>>>()?;
    let is_inside = |pid: u32| {
        let mut ids = NAMESPACES.iter().map_while(|name| id(format!("/proc/{pid}/ns/{name}")).ok());
        ids.any(|id| sandbox.contains(&id))
    };
    if is_inside(std::process::id()) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    io::copy(&mut io::stdin(), &mut io::sink())?;
    let mut outside = Vec::new();
    // Scan twice, because one scan of `/proc` can miss a process that forks and exits meanwhile.
    for _ in 0..2 {
        kill_all(|| sandbox_processes(is_inside, &mut outside));
    }
    Ok(())
}

/// The running processes of a sandbox, and their descendants.
///
/// Hundreds of watchdogs can scan at once, so this reads little about other processes. After a scan
/// that finds nothing, `outside` has the sorted pids that the next scan skips.
fn sandbox_processes(is_inside: impl Fn(u32) -> bool, outside: &mut Vec<u32>) -> Vec<Entry> {
    let skipped = std::mem::take(outside);
    let mut listed = Vec::from_iter(all_pids());
    let new = listed.iter().copied().filter(|pid| skipped.binary_search(pid).is_err());
    let mut found: Vec<_> = new.filter(|pid| is_inside(*pid)).filter_map(Entry::read).collect();
    // A pid may have been reused before its entry was read.
    found.retain(|entry| is_inside(entry.pid));
    if found.is_empty() {
        listed.sort_unstable();
        *outside = listed;
    } else if found.iter().any(|entry| may_have_children(entry.pid)) {
        found = subtrees(is_inside);
    }
    // Do not wait for zombies, because their parent may never reap them.
    found.retain(|entry| !entry.is_zombie);
    found
}

/// Whether a thread of the process has children, or the kernel does not tell.
fn may_have_children(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads
        .any(|thread| !fs::read(thread.path().join("children")).is_ok_and(|list| list.is_empty()))
}

fn shares_our_namespaces(pid: u32) -> bool {
    let id =
        |process: &str, name| FileId::of(Path::new(&format!("/proc/{process}/ns/{name}"))).ok();
    NAMESPACES.into_iter().all(|name| {
        id(&pid.to_string(), name).is_some_and(|theirs| Some(theirs) == id("self", name))
    })
}

/// Sends SIGKILL until `find` returns nothing. It repeats because a process can fork before the
/// signal arrives.
fn kill_all(mut find: impl FnMut() -> Vec<Entry>) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        let found = find();
        found.iter().for_each(|entry| entry.signal(Signal::KILL));
        if found.is_empty() || Instant::now() >= deadline {
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A process as `/proc/PID/stat` describes it (`proc_pid_stat(5)`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    pid: u32,
    parent: u32,
    start_ticks: u64,
    /// All its threads have exited.
    is_zombie: bool,
}

impl Entry {
    fn read(pid: u32) -> Option<Self> {
        Self::parse(pid, &String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/stat")).ok()?))
    }

    fn parse(pid: u32, stat: &str) -> Option<Self> {
        // Field 2, the name, is in parentheses and may contain any character.
        let fields: Vec<_> = stat.rsplit_once(')')?.1.split_ascii_whitespace().collect();
        let field = |number: usize| fields.get(number - 3).copied();
        Some(Self {
            pid,
            parent: field(4)?.parse().ok()?,
            start_ticks: field(22)?.parse().ok()?,
            is_zombie: field(3)? == "Z" && field(20)? == "1",
        })
    }

    /// Signals this process, never a later one with the same pid.
    fn signal(&self, signal: Signal) {
        let Ok(Some(pidfd)) = process::open(self.pid) else { return };
        if Self::read(self.pid).is_some_and(|current| current.start_ticks == self.start_ticks) {
            let _ = pidfd_send_signal(pidfd, signal);
        }
    }
}

fn all_pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn all_processes() -> impl Iterator<Item = Entry> {
    all_pids().filter_map(Entry::read)
}

/// The processes that `is_root` selects, and their descendants.
fn subtrees(is_root: impl Fn(u32) -> bool) -> Vec<Entry> {
    let (mut found, mut rest): (Vec<_>, Vec<_>) =
        all_processes().partition(|entry| is_root(entry.pid));
    let mut next = 0;
    while let Some(parent) = found.get(next).map(|entry| entry.pid) {
        found.extend(rest.extract_if(.., |entry| entry.parent == parent));
        next += 1;
    }
    found
}

/// The children of this process. They all belong to the main thread, which starts processes and
/// receives orphans.
fn children() -> Vec<u32> {
    let own = std::process::id();
    match fs::read_to_string(format!("/proc/self/task/{own}/children")) {
        Ok(list) => list.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect(),
        // The kernel was built without CONFIG_PROC_CHILDREN.
        Err(_) => all_processes().filter(|entry| entry.parent == own).map(|e| e.pid).collect(),
    }
}

/// The namespaces by which the watchdog recognizes the sandbox's processes.
const NAMESPACES: [&str; 2] = ["uts", "mnt"];
/// The time between SIGTERM and SIGKILL.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// How long to wait for killed processes. One in uninterruptible sleep may not exit at all.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_with_running_threads_is_not_a_zombie() {
        let stat = |threads| format!("7 (a) b) Z 3 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 {threads} 0 42 0");
        let zombie = Entry { pid: 7, parent: 3, start_ticks: 42, is_zombie: true };
        assert_eq!(Entry::parse(7, &stat(1)), Some(zombie));
        assert_eq!(Entry::parse(7, &stat(2)), Some(Entry { is_zombie: false, ..zombie }));
        assert_eq!(Entry::parse(7, "7 (a) S 3"), None);
    }
}
