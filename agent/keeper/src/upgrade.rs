//! The types that the agent and the new keeper (the successor) share during a keeper upgrade. The
//! README has the sequence.
//!
//! The old keeper (the predecessor) does not cooperate: its descriptors are copied out of its
//! process. The same mechanism therefore replaces a keeper of any build, older or newer.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dns::ZonesChange;
use dns::server::DomainSettings;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

pub(crate) mod epoll;
pub(crate) mod inventory;
pub(crate) mod predecessor;
pub(crate) mod systemd;

use crate::frames::FrameError;
use crate::message::LifetimesChange;
use crate::process::Process;
use crate::tunnels::Tunnels;

/// Why a keeper was not replaced. It keeps running.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    /// A step failed.
    #[error("cannot {step}")]
    Step {
        /// The step, as a verb phrase.
        step: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The kernel denies access to the old keeper's process.
    #[error(
        "access to its process is denied (the agent needs CAP_SYS_PTRACE, and kernel.yama.ptrace_scope must be below 3)"
    )]
    Denied,
    /// A successor would run in the agent's container, and exit with it.
    #[error("it runs in a different container from the agent")]
    OtherContainer,
    /// systemd would stop the successor as soon as the old main process exits.
    #[error("its systemd unit is not of Type=notify")]
    NoNotifySocket,
    /// The successor gave up.
    #[error("{0}")]
    Refused(String),
    /// The successor exited or was killed.
    #[error("the new keeper exited before it took over")]
    Exited(#[source] Option<FrameError>),
    /// The successor hangs.
    #[error("the new keeper did not take over within {} s", TIMEOUT.as_secs())]
    Timeout,
}

/// For `map_err`: names the step that failed.
pub(crate) fn step<E: Into<io::Error>>(step: &'static str) -> impl Fn(E) -> UpgradeError {
    move |source| UpgradeError::Step { step, source: source.into() }
}

/// What a successor needs before it answers its first query. Sender and receiver are the same
/// binary.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Handover {
    /// The keeper to replace.
    pub(crate) predecessor: Process,
    /// Whether the successor must move to the predecessor's cgroup.
    pub(crate) join_cgroup: bool,
    /// The sandboxes' zones.
    pub(crate) zones: ZonesChange,
    /// The zones of the host's DNS server, if it has one.
    pub(crate) domain: Option<(ZonesChange, DomainSettings)>,
    /// The lifetimes of this host's endpoints.
    #[serde(rename = "lives")]
    pub(crate) lifetimes: LifetimesChange,
    /// The encrypted networks.
    pub(crate) tunnels: Option<Tunnels>,
    /// The link to the hub.
    pub(crate) hub: Option<Tunnels>,
    /// The namespace of each sandbox, network and host DNS server, by the name that it is served
    /// under.
    pub(crate) namespaces: BTreeMap<String, PathBuf>,
}

/// An exclusive `flock` on the run directory, held by a successor until it has taken over.
#[derive(Debug)]
pub(crate) struct UpgradeLock {
    _directory: File,
}

impl UpgradeLock {
    /// Takes the lock. If a successor holds it, waits for its release.
    pub(crate) async fn acquire(run_dir: &Path) -> io::Result<Self> {
        let directory = File::open(run_dir)?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match flock(&directory, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(Self { _directory: directory }),
                Err(Errno::WOULDBLOCK) if Instant::now() < deadline => sleep(POLL).await,
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    /// Whether an upgrade is in progress.
    pub(crate) fn is_held(run_dir: &Path) -> bool {
        File::open(run_dir).is_ok_and(|directory| {
            flock(&directory, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK)
        })
    }

    /// Waits for an upgrade that an earlier agent started, so that the caller connects to the
    /// keeper that stays.
    pub(crate) async fn wait(run_dir: &Path) {
        // Ignore errors. Without a run directory there is no upgrade, and a successor that hangs
        // must not block the caller.
        let _ = Self::acquire(run_dir).await;
    }
}

/// The environment variable that makes `overlayd keeper` a successor. Its standard input is then a
/// connection to the agent.
pub(crate) const STAGE: &str = "OVERLAYD_KEEPER_STAGE";
/// First stage: start the second and exit. The successor becomes a child of init, so systemd sees
/// its exit status.
pub(crate) const DETACH: &str = "detach";
/// Second stage: replace the running keeper.
pub(crate) const TAKE_OVER: &str = "take-over";
/// How long the agent waits for a successor.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for taking the lock. It exceeds the time that a predecessor may take to drain.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the lock is tried.
const POLL: Duration = Duration::from_millis(10);
