//! Finds processes by PID or network namespace and stops them, using pidfds so that a reused PID is
//! never signalled.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use keeper::{FileId, process};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Signal, pidfd_send_signal};

/// A process, held by a pidfd.
#[derive(Debug)]
pub(crate) struct ProcessHandle {
    pid: u32,
    descriptor: OwnedFd,
}

impl ProcessHandle {
    /// Whether its environment, as it was when it started, has this variable.
    pub(crate) fn has_variable(&self, name: &str) -> bool {
        let environment = fs::read(format!("/proc/{}/environ", self.pid)).unwrap_or_default();
        environment.split(|&byte| byte == 0).any(|entry| {
            entry.strip_prefix(name.as_bytes()).is_some_and(|rest| rest.starts_with(b"="))
        })
    }

    fn has_ended(&self) -> bool {
        wait_for(std::slice::from_ref(self), Duration::ZERO)
    }
}

/// The processes, other than this one, whose network namespace is one of `namespaces`.
pub(crate) fn inside(namespaces: &BTreeSet<FileId>) -> io::Result<Vec<ProcessHandle>> {
    let is_inside = |pid: u32| {
        // A process that has just exited has no namespace.
        FileId::of(Path::new(&format!("/proc/{pid}/ns/net")))
            .is_ok_and(|own| namespaces.contains(&own))
    };
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        if pid == std::process::id() || !is_inside(pid) {
            continue;
        }
        let Some(descriptor) = process::open(pid)? else { continue };
        // Check again, because the PID may have been reused before the pidfd was opened.
        if is_inside(pid) {
            found.push(ProcessHandle { pid, descriptor });
        }
    }
    Ok(found)
}

/// The process with this pid, if there is one.
pub(crate) fn find(pid: u32) -> io::Result<Option<ProcessHandle>> {
    Ok(process::open(pid)?.map(|descriptor| ProcessHandle { pid, descriptor }))
}

/// Sends SIGTERM, then SIGKILL after `grace`. Returns when all processes have exited.
pub(crate) fn end(processes: &[ProcessHandle], grace: Duration) -> io::Result<()> {
    signal(processes, Signal::TERM)?;
    if wait_for(processes, grace) {
        return Ok(());
    }
    signal(processes, Signal::KILL)?;
    if wait_for(processes, KILL_DEADLINE) {
        return Ok(());
    }
    let pids = processes.iter().filter(|process| !process.has_ended());
    let pids: Vec<_> = pids.map(|process| process.pid.to_string()).collect();
    Err(io::Error::other(format!("processes are still running after SIGKILL: {}", pids.join(", "))))
}

fn signal(processes: &[ProcessHandle], signal: Signal) -> io::Result<()> {
    for process in processes {
        match pidfd_send_signal(&process.descriptor, signal) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

/// Waits up to `grace` for all processes to exit, and returns whether they did.
fn wait_for(processes: &[ProcessHandle], grace: Duration) -> bool {
    let deadline = Instant::now() + grace;
    processes.iter().all(|process| {
        loop {
            // A pidfd becomes readable when its process exits (pidfd_open(2)).
            let left = deadline.saturating_duration_since(Instant::now());
            let timeout = Timespec::try_from(left).ok();
            let mut descriptors = [PollFd::new(&process.descriptor, PollFlags::IN)];
            match poll(&mut descriptors, timeout.as_ref()) {
                Ok(ready) => return ready > 0,
                Err(Errno::INTR) => {}
                Err(_) => return false,
            }
        }
    })
}

/// How long to wait after SIGKILL. Only a process that is stuck in the kernel takes longer.
const KILL_DEADLINE: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_process_is_found_by_its_namespace_and_ended() {
        let mut child = Command::new("sleep").arg("1000").env("OVT_MARK", "1").spawn();
        let child = child.as_mut().expect("every system can sleep");
        let own = FileId::of(Path::new("/proc/self/ns/net")).expect("proc");
        let found = inside(&BTreeSet::from([own])).expect("proc");
        let (mine, _): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|process| process.pid == child.id());
        // `spawn` returns in the middle of the child's exec: the kernel shows the environment a
        // moment later.
        let deadline = Instant::now() + Duration::from_secs(60);
        while !mine[0].has_variable("OVT_MARK") && Instant::now() < deadline {
            std::thread::yield_now();
        }
        assert!(mine[0].has_variable("OVT_MARK") && !mine[0].has_variable("OVT"));

        end(&mine, Duration::from_secs(5)).expect("it ends");
        child.wait().expect("ours");
        assert!(mine[0].has_ended());
    }

    #[test]
    fn a_process_that_ignores_sigterm_is_killed() {
        let mut child = Command::new("sh").args(["-c", "trap '' TERM; kill -STOP $$"]).spawn();
        let child = child.as_mut().expect("every system has a shell");
        let process = find(child.id()).expect("ours").expect("it runs");
        end(&[process], Duration::from_millis(10)).expect("it ends");
        child.wait().expect("ours");
    }

    #[test]
    fn an_unknown_namespace_has_no_processes() {
        let none = FileId::of(Path::new("/")).expect("there is a root");
        assert!(inside(&BTreeSet::from([none])).expect("proc").is_empty());
    }
}
