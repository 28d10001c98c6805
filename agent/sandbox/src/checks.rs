//! Runs health check commands in a sandbox of `overlayd run`. A check gets no more privileges than
//! the sandbox's command has.
//!
//! ```text
//!      agent                    overlayd run                      overlayd sandbox-check
//!        |-- the check's command --->|                                       |
//!        |                           | verifies that the command's           |
//!        |                           | confinement is unchanged              |
//!        |                           |-- starts ---------------------------->| enters the command's namespaces,
//!        |                           |                                       | takes its user and capabilities,
//!        |                           |<------------- output, exit -----------| executes the check
//!        |<-- result ----------------|
//! ```
//! The check and the command have the same parent, so they inherit the same cgroup, seccomp filter,
//! limits and environment. Checks are refused if the command has since confined itself in a way
//! that cannot be copied from outside.

use gossip::service::EndpointHealth;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use keeper::process::{Process, ProcessExt};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};

use super::ENDPOINT_VARIABLE;

/// The result of a health check command.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// Its exit status; `None` if a signal ended it.
    pub status: Option<i64>,
    /// The start of the command's output; see [`keep`].
    pub output: Vec<u8>,
}

/// Appends `more` to the captured output, up to the size limit.
pub fn keep(captured: &mut Vec<u8>, more: &[u8]) {
    let room = MAX_CAPTURED_BYTES.saturating_sub(captured.len());
    captured.extend(more.iter().take(room));
}

/// Listens for checks of one command. Its socket is removed when it is dropped.
pub(super) struct Checks {
    listener: UnixListener,
    socket: PathBuf,
    /// The pid of the sandbox's command.
    pid: u32,
    /// The command's confinement when it was started.
    confined: Confinement,
    /// The pids of the running checks.
    running: Mutex<BTreeSet<u32>>,
}

/// A process's confinement settings other than its user and capabilities, by name.
type Confinement = Vec<(&'static str, String)>;

/// Where the `overlayd run` of a command listens for the agent.
pub fn check_socket(run_dir: &Path, pid: u32) -> PathBuf {
    run_dir.join(DIRECTORY).join(pid.to_string())
}

/// Removes the check sockets that killed `overlayd run` processes left behind.
///
/// # Errors
/// The sockets' directory cannot be removed.
pub fn forget_checks(run_dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(run_dir.join(DIRECTORY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

impl Checks {
    /// Listens in the run directory of the agent's socket `api`. Call it after the sandbox is
    /// created and before its command starts.
    pub(super) fn listen(api: &Path, pid: u32) -> io::Result<Self> {
        let socket = check_socket(api.parent().unwrap_or(Path::new("/")), pid);
        let directory = socket.parent().expect("it is in a directory");
        // Do not create the run directory itself: if it is missing, no agent is running.
        match fs::DirBuilder::new().mode(0o700).create(directory) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        match fs::remove_file(&socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let confined = confinement(pid)?;
        Ok(Self {
            listener: UnixListener::bind(&socket)?,
            socket,
            pid,
            confined,
            running: Mutex::default(),
        })
    }

    /// Whether `pid` is a running check, whose exit status must be left for this type to collect.
    pub(super) fn awaits(&self, pid: u32) -> bool {
        self.running().contains(&pid)
    }

    fn running(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the checks that the agent requests, until dropped.
    pub(super) async fn serve(&self, endpoint: &str) -> ! {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                // Accept errors (an aborted connection, too many open files) are transient.
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => running.push(self.answer(stream, endpoint)),
                    Err(_) => tokio::time::sleep(PAUSE).await,
                },
                // Ignore the result, because the agent detects a missing reply itself.
                Some(_) = running.next() => {}
            }
        }
    }

    async fn answer(&self, stream: UnixStream, endpoint: &str) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        (&mut stream).take(LONGEST_COMMAND).read_line(&mut line).await?;
        let command: Vec<String> = serde_json::from_str(&line)?;
        let done = tokio::select! {
            done = self.run(&command, endpoint) => done,
            // The agent has disconnected, so cancel the check.
            _ = stream.read_u8() => return Ok(()),
        };
        stream.write_all(&serde_json::to_vec(&done)?).await
    }

    /// Runs a check in its own process group until it exits. Dropping the future kills the group.
    async fn run(&self, command: &[String], endpoint: &str) -> Result<CheckResult, String> {
        let failed = |error: io::Error| error.to_string();
        let current = confinement(self.pid).map_err(failed)?;
        let differs =
            self.confined.iter().zip(&current).find(|(before, current)| before != current);
        if let Some(((what, _), _)) = differs {
            return Err(format!(
                "the command now has a {what} of its own, which a health check cannot share; \
                 use a `tcp` or `http` check"
            ));
        }
        let (mut group, output) = self.start(command, endpoint).map_err(failed)?;
        group.wait(output).await.map_err(failed)
    }

    fn start(&self, command: &[String], endpoint: &str) -> io::Result<(Group<'_>, pipe::Receiver)> {
        let (output, input) = io::pipe()?;
        let child = Command::new("/proc/self/exe")
            .arg("sandbox-check")
            .arg(format!("--beside={}", self.pid))
            .arg("--")
            .args(command)
            .env(ENDPOINT_VARIABLE, endpoint)
            .stdin(Stdio::null())
            .stdout(input.try_clone()?)
            .stderr(input)
            .process_group(0)
            .spawn()?;
        self.running().insert(child.id());
        let group = Group { leader: child, checks: self };
        Ok((group, pipe::Receiver::from_owned_fd(output.into())?))
    }
}

impl Drop for Checks {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.socket);
    }
}

/// A check and its children; killed and reaped when dropped.
struct Group<'a> {
    leader: Child,
    checks: &'a Checks,
}

impl Group<'_> {
    /// Waits for the check to exit, kills its children, and returns the start of their output.
    async fn wait(&mut self, output: pipe::Receiver) -> io::Result<CheckResult> {
        // The pid cannot be reused until the leader is reaped, so the group can be killed safely
        // after it exits.
        let leader = Process::from_pid(self.leader.id())?;
        let ended = leader.ended();
        let mut output = Output { pipe: output, captured: Vec::new() };
        tokio::pin!(ended);
        tokio::select! {
            ended = &mut ended => ended?,
            // The output may reach EOF long before the command exits.
            read = output.read() => {
                read?;
                ended.await?;
            }
        }
        self.kill();
        let status = self.leader.wait()?.code().map(i64::from);
        Ok(CheckResult { status, output: output.rest() })
    }

    fn kill(&self) {
        let leader = i32::try_from(self.leader.id()).ok().and_then(Pid::from_raw);
        if let Some(leader) = leader {
            // The whole group may have exited already.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

impl Drop for Group<'_> {
    fn drop(&mut self) {
        self.checks.running().remove(&self.leader.id());
        if let Ok(None) = self.leader.try_wait() {
            self.kill();
            let _ = self.leader.wait();
        }
    }
}

/// A command's output. Only its start is kept.
struct Output {
    pipe: pipe::Receiver,
    captured: Vec<u8>,
}

impl Output {
    async fn read(&mut self) -> io::Result<()> {
        let mut buffer = [0; 1024];
        loop {
            match self.pipe.read(&mut buffer).await? {
                0 => return Ok(()),
                read => keep(&mut self.captured, &buffer[..read]),
            }
        }
    }

    /// Returns the output, including what is buffered in the pipe. It does not wait for EOF,
    /// because a process that left the group may keep writing.
    fn rest(mut self) -> Vec<u8> {
        let mut buffer = [0; 1024];
        for _ in 0..PIPE / buffer.len() {
            match rustix::io::read(&self.pipe, &mut buffer) {
                Ok(read) if read > 0 => keep(&mut self.captured, &buffer[..read]),
                _ => break,
            }
        }
        self.captured
    }
}

/// Reads what confines a process from `/proc` (`proc(5)`, `namespaces(7)`).
///
/// # Errors
/// The process has exited.
fn confinement(pid: u32) -> io::Result<Confinement> {
    let process = PathBuf::from(format!("/proc/{pid}"));
    let mut found = Vec::new();
    for (what, file) in NAMESPACES {
        let namespace = fs::read_link(process.join("ns").join(file))?;
        found.push((what, namespace.to_string_lossy().into_owned()));
    }
    let root = fs::metadata(process.join("root"))?;
    found.push(("root directory", format!("{}:{}", root.dev(), root.ino())));
    found.push(("cgroup", fs::read_to_string(process.join("cgroup"))?));
    // There is no label without a security module.
    let label = fs::read_to_string(process.join("attr/current")).unwrap_or_default();
    found.push(("security label", label));
    let status = fs::read_to_string(process.join("status"))?;
    let filters = status.lines().filter(|line| line.starts_with("Seccomp"));
    found.push(("seccomp filter", filters.collect()));
    Ok(found)
}

/// Arguments of the hidden `overlayd sandbox-check`.
#[derive(Debug, clap::Args)]
pub struct CheckArgs {
    /// The process whose sandbox it runs in
    #[arg(long)]
    beside: u32,
    /// The check's command
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Executes a check, or returns an exit code if that fails. Call it before any thread is started.
pub fn check(args: &CheckArgs) -> u8 {
    let error = match become_check(args) {
        Ok(never) => match never {},
        Err(error) => error,
    };
    // This becomes the check's output.
    eprintln!("{}: {error}", args.command[0].display());
    if error.kind() == io::ErrorKind::NotFound { super::NOT_FOUND } else { super::NOT_EXECUTABLE }
}

fn become_check(args: &CheckArgs) -> io::Result<!> {
    super::privileges::join(args.beside)?;
    super::signals::release()?;
    // Set the parent-death signal last, because changing credentials clears it.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    let (program, arguments) = args.command.split_first().expect("clap requires one");
    Err(Command::new(program).args(arguments).exec())
}

const DIRECTORY: &str = "checks";
const PAUSE: Duration = Duration::from_millis(100);
const NAMESPACES: [(&str, &str); 7] = [
    ("cgroup namespace", "cgroup"),
    ("IPC namespace", "ipc"),
    ("mount namespace", "mnt"),
    ("network namespace", "net"),
    ("PID namespace", "pid"),
    ("user namespace", "user"),
    ("UTS namespace", "uts"),
];
/// Bytes that a pipe holds.
const PIPE: usize = 64 * 1024;
/// The size limit for a check's command, in bytes. It exceeds the limit in a service's record.
const LONGEST_COMMAND: u64 = 1024 * 1024;
/// How much output is kept: enough to fill a health record even after trimming.
const MAX_CAPTURED_BYTES: usize = 4 * EndpointHealth::MAX_OUTPUT;
