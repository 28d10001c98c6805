//! The lock that keeps two commands from changing a project on one host at once.
//!
//! The lock consists of empty directories, which every user can open and `flock`:
//!
//! - A command holds `PREFIX.lock` exclusively, for as long as it renews its lease.
//! - Each script that changes something shares `PREFIX.busy`, so the next holder waits for the
//!   scripts that the previous one left running. An agent holds it exclusively while it recreates a
//!   container.
//! - The holder creates and locks a marker, `PREFIX.by.COMMAND.TENURE.USER@NODE`. A change starts
//!   only while its marker is locked. The marker outlasts the holder, so a command that retakes the
//!   lock sees whether another one had it meanwhile.
//!
//! If `/tmp` is full, the directories have the same names in `/dev/shm`, and each holder requires the
//! other place to be free. That is only a fallback, because logind deletes a user's files there at
//! the last logout.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use api::error::escape_untrusted;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};

use super::operation::HostOperation;
use super::shell::{Shell, within};
use super::transport::Process;
use crate::model::random_hex;
use crate::supervisor::waiting_for;

/// The error of a change that did not start, because its holder has exited.
pub(crate) const NOT_HELD: &str = "the lock is not held";

/// How long a lock outlasts its last renewal.
pub(super) const LEASE: Duration = Duration::from_secs(40);
/// How long a command waits for the store of secrets. Its changes are short, and all stacks share it.
pub(super) const STORE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a holder may take to exit after its command.
const RELEASE_DELAY: Duration = Duration::from_secs(2);
/// How long a new holder waits for the scripts of another command.
const BUSY_TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(500);
const MAX_MARKERS: usize = 1000;
/// Keeps a marker within the 255 bytes of a file name.
const MAX_OWNER_CHARS: usize = 80;

/// One command's attempts to hold one lock.
pub(super) struct Claim {
    pub(super) shell: Shell,
    /// How long to wait for earlier scripts. It grows with the limits of this command's changes.
    pub(super) busy_timeout: Rc<Cell<Duration>>,
    /// How long to wait for another command's lock.
    pub(super) release_timeout: Duration,
    prefix: String,
    /// The random start of this command's markers.
    command: String,
    owner: String,
    attempts: u32,
    /// The markers that existed when this command first had the lock.
    earlier: Option<BTreeSet<String>>,
}

/// Why a lock was not taken.
#[derive(Debug)]
pub(super) enum Refusal {
    /// Another command has it, or had it since this one did. The text names that command's user.
    Taken(String),
    Failed(io::Error),
}

/// The running [`HostOperation::HoldLock`]. Dropping it releases the lock.
pub(super) struct Holder {
    pub(super) marker: String,
    /// The host's lease began no earlier than this.
    pub(super) renewed: Instant,
    process: Process<'static>,
}

enum Attempt {
    Held(Holder),
    /// The holder's marker and time, which are empty if it has no marker.
    Taken(String),
    /// The marker of a command that had the lock in between.
    Overtaken(String),
}

impl Claim {
    /// `owner` is the user and the node that run the command, as `USER@NODE`.
    pub(super) fn new(shell: &Shell, prefix: &str, owner: &str) -> io::Result<Self> {
        let is_plain = |c: &char| c.is_ascii_alphanumeric() || "@._-".contains(*c);
        Ok(Self {
            shell: shell.clone(),
            busy_timeout: Rc::new(Cell::new(BUSY_TIMEOUT)),
            release_timeout: RELEASE_DELAY,
            prefix: prefix.to_owned(),
            command: random_hex::<8>()?,
            owner: owner.chars().filter(is_plain).take(MAX_OWNER_CHARS).collect(),
            attempts: 0,
            earlier: None,
        })
    }

    /// Takes or retakes the lock. A holder that this command left on a lost connection is awaited.
    pub(super) async fn take(&mut self) -> Result<Holder, Refusal> {
        let shell = self.shell.clone();
        // A retake fails whenever another command has had the lock.
        let release_timeout = std::mem::replace(&mut self.release_timeout, RELEASE_DELAY);
        let take = async {
            let mut began = Instant::now();
            let mut own_until = None;
            loop {
                match shell.repeat(async || self.attempt().await).await.map_err(Refusal::Failed)? {
                    Attempt::Held(holder) => return Ok(holder),
                    Attempt::Overtaken(marker) => return Err(Refusal::Taken(describe(&marker))),
                    Attempt::Taken(marker) if marker.starts_with(&self.command) => {
                        began = Instant::now();
                        if began > *own_until.get_or_insert(began + 2 * LEASE) {
                            let reason = "the lock of the lost connection did not expire";
                            return Err(Refusal::Failed(io::Error::other(reason)));
                        }
                    }
                    Attempt::Taken(_) if began.elapsed() < release_timeout => {}
                    Attempt::Taken(marker) => return Err(Refusal::Taken(describe(&marker))),
                }
                sleep(POLL).await;
            }
        };
        waiting_for(|| format!("the lock on {}", shell.link.host), take).await
    }

    async fn attempt(&mut self) -> io::Result<Attempt> {
        self.attempts += 1;
        let marker = format!("{}.{}.{}", self.command, self.attempts, self.owner);
        let renewed = Instant::now();
        let hold = HostOperation::HoldLock {
            prefix: self.prefix.clone(),
            marker: marker.clone(),
            lease_seconds: LEASE.as_secs(),
            is_first: self.earlier.is_none(),
        };
        let process = self.shell.start(&hold).await?;
        let mut holder = Holder { marker, renewed, process };
        let mut seen = BTreeSet::new();
        let mut state = holder.line().await?;
        for _ in 0..MAX_MARKERS {
            let Some(marker) = state.strip_prefix("seen ") else { break };
            seen.insert(marker.to_owned());
            state = holder.line().await?;
        }
        if let Some(marker) = state.strip_prefix("taken") {
            return Ok(Attempt::Taken(marker.trim().to_owned()));
        }
        if !matches!(&*state, "busy" | "locked") {
            within(LEASE, holder.process.wait()).await?;
            return Err(io::Error::other("the lock's script gave an unexpected answer"));
        }
        seen.retain(|marker| !marker.starts_with(&self.command));
        let earlier = self.earlier.get_or_insert_with(|| seen.clone());
        if let Some(marker) = seen.difference(earlier).next() {
            return Ok(Attempt::Overtaken(marker.clone()));
        }
        if state == "busy" {
            let host = &self.shell.link.host;
            let what = || format!("the Docker commands that an interrupted run left on {host}");
            waiting_for(what, holder.await_idle(&self.prefix, self.busy_timeout.get())).await?;
        }
        Ok(Attempt::Held(holder))
    }
}

impl Holder {
    /// Extends the lease, and returns whether the scripts of earlier holders have finished.
    pub(super) async fn renew(&mut self) -> io::Result<bool> {
        let sent = Instant::now();
        within(LEASE, self.process.input.write_all(b"\n")).await?;
        let state = self.line().await?;
        if !matches!(&*state, "busy" | "locked") {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the lock was released"));
        }
        self.renewed = sent;
        Ok(state == "locked")
    }

    /// Returns when the script exits or its connection drops.
    pub(super) async fn exited(&mut self) {
        let _ = self.process.output.fill_buf().await;
    }

    /// Reads a line, which is empty at the end of the output.
    async fn line(&mut self) -> io::Result<String> {
        Ok(within(LEASE, self.process.line()).await?.unwrap_or_default())
    }

    async fn await_idle(&mut self, prefix: &str, timeout: Duration) -> io::Result<()> {
        let began = Instant::now();
        while began.elapsed() < timeout {
            sleep(POLL).await;
            if self.renew().await? {
                return Ok(());
            }
        }
        Err(io::Error::other(format!(
            "the Docker commands of an interrupted run still run after {} s; they have \
             {prefix}.busy open",
            timeout.as_secs()
        )))
    }
}

/// Names the holder from its marker, which the time may follow. Any user of the host can forge it.
fn describe(marker: &str) -> String {
    let (marker, since) = marker.split_once(' ').unwrap_or((marker, ""));
    let owner = marker.splitn(3, '.').nth(2).and_then(|owner| owner.rsplit_once('@'));
    escape_untrusted(&match (owner, since) {
        (None, _) => "an unknown user".to_owned(),
        (Some((user, node)), "") => format!("{user} on {node}"),
        (Some((user, node)), since) => format!("{user} on {node} since {since}"),
    })
}

#[cfg(test)]
mod tests;
