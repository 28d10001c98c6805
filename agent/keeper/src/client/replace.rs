//! The agent's side of a keeper upgrade: starts a successor, and restores the old keeper if the
//! successor fails.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use api::error::Chain;
use dns::ZonesChange;
use rustix::process::{Signal, pidfd_send_signal};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::{KeeperIntent, Options};
use crate::file_id::FileId;
use crate::frames::Frames;
use crate::launch::{configure, is_main_of_unit};
use crate::message::{self, BUILD, KeeperHello, LifetimesChange, PROTOCOL, Reply};
use crate::process::{Process, ProcessExt};
use crate::upgrade::predecessor::{Predecessor, is_same_build};
use crate::upgrade::systemd::NOTIFY_SOCKET;
use crate::upgrade::{DETACH, Handover, STAGE, TIMEOUT, UpgradeError, epoll, step};

/// The attempts to replace a keeper, with exponential backoff.
#[derive(Default)]
pub(super) struct Attempts {
    /// Why the last attempt failed.
    pub(super) error: Option<String>,
    retry_at: Option<Instant>,
    /// The delay after the last attempt, if it failed.
    pub(super) backoff: Option<Duration>,
    /// The keeper that the last successful attempt started.
    successor: Option<Process>,
}

impl Attempts {
    /// Whether a keeper is of another build than the agent. `keeper` is `None` if its process is
    /// not visible from here.
    pub(super) async fn is_needed(
        &self,
        options: &Options,
        keeper: Option<Process>,
        hello: &KeeperHello,
    ) -> bool {
        if hello.protocol != PROTOCOL || hello.build != BUILD {
            return true;
        }
        let Some(keeper) = keeper.filter(|keeper| self.successor != Some(*keeper)) else {
            return false;
        };
        let ours = options.program.clone();
        let theirs = format!("/proc/{}/exe", keeper.pid);
        // If an executable cannot be read, rely on the version check above.
        matches!(spawn_blocking(move || is_same_build(&ours, theirs.as_ref())).await, Ok(Ok(false)))
    }

    /// Whether the backoff allows an attempt.
    pub(super) fn is_due(&self) -> bool {
        self.retry_at.is_none_or(|at| at <= Instant::now())
    }

    /// Logs and remembers the outcome of [`run`].
    pub(super) fn record(&mut self, outcome: Result<Process, UpgradeError>) {
        match outcome {
            Ok(successor) => {
                info!(pid = successor.pid, "replaced the keeper with this build");
                *self = Self { successor: Some(successor), ..Self::default() };
            }
            Err(error) => {
                let error = Chain(&error).to_string();
                warn!(
                    error,
                    "cannot replace the keeper with this build; the old keeper keeps running"
                );
                self.error = Some(error);
                let backoff =
                    self.backoff.map_or(FIRST_BACKOFF, |last| LONGEST_BACKOFF.min(last * 2));
                self.backoff = Some(backoff);
                self.retry_at = Some(Instant::now() + backoff);
            }
        }
    }
}

/// Replaces a keeper, and returns its successor. The successor serves the keeper's protocol on
/// `client` as soon as it has the sockets.
pub(super) async fn run(
    options: &Options,
    keeper: Option<Process>,
    intent: &KeeperIntent,
    client: UnixStream,
) -> Result<Process, UpgradeError> {
    let keeper = keeper.ok_or(UpgradeError::OtherContainer)?;
    let predecessor = Predecessor::open(keeper).map_err(access)?;
    let mut successor = None;
    let replaced =
        timeout(TIMEOUT, hand_over(options, &predecessor, intent, client, &mut successor)).await;
    let replaced = replaced.unwrap_or(Err(UpgradeError::Timeout));
    if replaced.is_err() {
        // Kill the successor, so that it cannot take over later if it is only hanging.
        if let Some(pidfd) = successor.and_then(|successor| successor.open().ok()?) {
            let _ = pidfd_send_signal(pidfd, Signal::KILL);
        }
        // Resume the old keeper even if no successor was started, because an earlier agent's
        // successor may have paused it.
        match epoll::resume(&predecessor) {
            Err(error) if successor.is_some() && keeper.is_alive() => {
                warn!(%error, "cannot resume the old keeper");
            }
            _ => {}
        }
    }
    replaced
}

/// Starts a successor, notes its process in `successor`, and waits until it has taken over.
async fn hand_over(
    options: &Options,
    predecessor: &Predecessor,
    intent: &KeeperIntent,
    client: UnixStream,
    successor: &mut Option<Process>,
) -> Result<Process, UpgradeError> {
    let root = FileId::of(&predecessor.proc("root")).map_err(access)?;
    if FileId::of(Path::new("/")).ok() != Some(root) {
        return Err(UpgradeError::OtherContainer);
    }
    let environment = predecessor.environment().map_err(access)?;
    let has_unit = environment.contains_key(OsStr::new(NOTIFY_SOCKET));
    let main_pid = environment.get(OsStr::new("SYSTEMD_EXEC_PID"));
    if !has_unit && main_pid.is_some_and(|pid| *pid == *predecessor.process.pid.to_string()) {
        return Err(UpgradeError::NoNotifySocket);
    }
    // The successor logs where the predecessor does: to the journal, or to keeper.log.
    let output = |number| {
        let copy = predecessor.copy(number).map_err(access)?;
        Ok::<_, UpgradeError>(copy.map_or_else(Stdio::null, Stdio::from))
    };
    let mut command = Command::new(&options.program);
    command.env_clear().envs(&environment).env(STAGE, DETACH).stdout(output(1)?).stderr(output(2)?);
    let mut frames = start(command, options).await.map_err(step("start the new keeper"))?;

    let lost = |error| UpgradeError::Exited(Some(error));
    let (process, _) = frames.receive().await.map_err(lost)?.ok_or(UpgradeError::Exited(None))?;
    *successor = Some(process);
    let handover = handover(predecessor.process, has_unit || is_main_of_unit(), intent);
    frames.send(&handover, &[client.as_fd()]).await.map_err(lost)?;
    match frames.receive().await.map_err(lost)? {
        Some((Reply::Done, _)) => Ok(process),
        Some((Reply::Refused { reason }, _)) => Err(UpgradeError::Refused(reason)),
        Some((
            Reply::Hello(_) | Reply::ResolvedNames(_) | Reply::DeniedNames(_) | Reply::Lookups(_),
            _,
        ))
        | None => Err(UpgradeError::Exited(None)),
    }
}

/// Runs the successor's first stage (`DETACH`), and returns the connection to its second stage
/// (`TAKE_OVER`).
async fn start(mut command: Command, options: &Options) -> io::Result<Frames> {
    let (ours, theirs) = net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    configure(&mut command, &options.run_dir, options.plugin.as_deref())?;
    let status = command.stdin(OwnedFd::from(theirs)).kill_on_drop(true).status().await?;
    if !status.success() {
        return Err(io::Error::other(status.to_string()));
    }
    Ok(Frames::new(UnixStream::from_std(ours)?))
}

fn handover(predecessor: Process, join_cgroup: bool, intent: &KeeperIntent) -> Handover {
    let host = intent.host.as_deref();
    let sandboxes = intent.sandboxes.iter().map(|(name, at)| (name.clone(), at.clone()));
    let networks = intent.networks.iter().map(|(vni, at)| (message::network(*vni), at.clone()));
    let own = host.map(|host| (message::host(host.bind_address()), message::HOST_NETNS.into()));
    Handover {
        predecessor,
        join_cgroup,
        zones: ZonesChange::whole(&intent.zones),
        domain: host.map(|host| (ZonesChange::whole(&host.zones), host.settings.clone())),
        lifetimes: LifetimesChange::between(None, &intent.lifetimes),
        tunnels: intent.tunnels.clone(),
        hub: intent.hub.clone(),
        namespaces: sandboxes.chain(networks).chain(own).collect(),
    }
}

fn access(error: io::Error) -> UpgradeError {
    match error.kind() {
        io::ErrorKind::PermissionDenied => UpgradeError::Denied,
        _ => step("inspect its process")(error),
    }
}

const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const LONGEST_BACKOFF: Duration = Duration::from_secs(300);
