//! Identifies processes through `/proc`, and waits for their exit with pidfds.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;

pub use keeper_types::Process;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open, test_kill_process};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The methods of [`Process`] that query the kernel.
pub trait ProcessExt: Sized {
    /// Identifies the process that currently has this pid.
    ///
    /// # Errors
    /// No such process exists, or `/proc` cannot be read.
    fn from_pid(pid: u32) -> io::Result<Self>;

    /// Like [`Self::from_pid`], but also checks that the process's exit can be awaited.
    ///
    /// # Errors
    /// As [`Self::from_pid`]; or the pid is a thread's, for which the kernel gives no pidfd.
    fn watchable(pid: u32) -> io::Result<Self>;

    /// Whether any process, including a zombie, has this pid. Costs one system call.
    fn has_pid(&self) -> bool;

    /// Whether this same process still exists.
    fn is_alive(&self) -> bool;

    /// Waits until the process has exited.
    ///
    /// # Errors
    /// `pidfd_open(2)` fails.
    fn ended(&self) -> impl Future<Output = io::Result<()>> + Send;

    /// Opens a pidfd for this process, never for a later one with the same pid. `None` if it has
    /// exited.
    ///
    /// # Errors
    /// `pidfd_open(2)` fails.
    fn open(&self) -> io::Result<Option<OwnedFd>>;
}

impl ProcessExt for Process {
    fn from_pid(pid: u32) -> io::Result<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let start_ticks = start_ticks(&stat).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, format!("/proc/{pid}/stat is malformed"))
        })?;
        Ok(Self { pid, start_ticks, boot: boot_id()? })
    }

    fn watchable(pid: u32) -> io::Result<Self> {
        let process = Self::from_pid(pid)?;
        match process.open()? {
            Some(_pidfd) => Ok(process),
            None => Err(Errno::SRCH.into()),
        }
    }

    fn has_pid(&self) -> bool {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        pid.is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH))
    }

    fn is_alive(&self) -> bool {
        Self::from_pid(self.pid).is_ok_and(|current| current == *self)
    }

    async fn ended(&self) -> io::Result<()> {
        let Some(pidfd) = self.open()? else { return Ok(()) };
        #[expect(
            deprecated,
            reason = "its replacement is unsafe; an OwnedFd stays the same descriptor"
        )]
        let pidfd = AsyncFd::with_interest(pidfd, Interest::READABLE)?;
        let _readable = pidfd.readable().await?;
        Ok(())
    }

    fn open(&self) -> io::Result<Option<OwnedFd>> {
        Ok(open(self.pid)?.filter(|_| self.is_alive()))
    }
}

/// Opens a pidfd for the process with this pid; `None` if there is none.
///
/// # Errors
/// `pidfd_open(2)` fails.
pub fn open(pid: u32) -> io::Result<Option<OwnedFd>> {
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return Ok(None) };
    match pidfd_open(pid, PidfdFlags::NONBLOCK) {
        Ok(descriptor) => Ok(Some(descriptor)),
        // A non-leader thread or an exiting process gives EINVAL, or ENOENT since Linux 6.15.
        Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Parses the start time, field 22 of `/proc/PID/stat`. Fields are counted from the last `)`,
/// because the process name in field 2 may contain any character.
fn start_ticks(stat: &str) -> Option<u64> {
    let after_name = stat.rsplit_once(')')?.1;
    after_name.split_ascii_whitespace().nth(22 - 3)?.parse().ok()
}

/// The ID of the current boot (`/proc/sys/kernel/random/boot_id`).
pub fn boot_id() -> io::Result<[u8; 16]> {
    static BOOT: OnceLock<[u8; 16]> = OnceLock::new();
    if let Some(boot) = BOOT.get() {
        return Ok(*boot);
    }
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let hex: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok();
    let bytes: Option<[u8; 16]> = bytes.and_then(|bytes| bytes.try_into().ok());
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "the boot id is malformed");
    bytes.ok_or_else(malformed).map(|boot| *BOOT.get_or_init(|| boot))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_name_with_parentheses_does_not_shift_the_fields() {
        let stat = "7 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4242 20";
        assert_eq!(start_ticks(stat), Some(4242));
        assert_eq!(start_ticks("7 (a"), None);
    }

    #[test]
    fn thread_is_not_watchable() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let (end, ending) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            sender.send(rustix::thread::gettid().as_raw_pid()).expect("someone listens");
            let _ = ending.recv();
        });
        let tid = receiver.recv().expect("it tells").unsigned_abs();
        Process::watchable(tid).expect_err("a thread");
        Process::watchable(std::process::id()).expect("this process");
        drop(end);
        thread.join().expect("no panic");
    }

    #[tokio::test]
    async fn process_exit_is_detected() {
        let mut child = Command::new("sleep").arg("60").spawn().expect("sleep is everywhere");
        let process = Process::from_pid(child.id()).expect("it runs");
        assert!(process.is_alive());
        let waiting = tokio::spawn(async move { process.ended().await });
        child.kill().expect("it is ours");
        waiting.await.expect("no panic").expect("a pidfd");
        child.wait().expect("it is ours");
        assert!(!process.is_alive());
        process.ended().await.expect("already over");
    }
}
