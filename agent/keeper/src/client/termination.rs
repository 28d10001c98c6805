//! Stops or kills a keeper, and waits for it to exit.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use api::error::Chain;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::net::UnixStream;
use tracing::warn;

use super::{ANSWER_WITHIN, ClientError, connect, greet, request};
use crate::message::{Request, Role};
use crate::upgrade::UpgradeLock;

/// Stops the keeper of a run directory and waits for it to exit. Kills it if it does not respond.
/// Returns whether one was running.
///
/// # Errors
/// The keeper is unreachable, or does not exit.
pub async fn stop(run_dir: &Path) -> Result<bool, ClientError> {
    UpgradeLock::wait(run_dir).await;
    let Some(stream) = connect(run_dir).await? else { return Ok(false) };
    let Some(process) = Process::from_peer(&stream)? else { return Ok(true) };
    let asked = async {
        let (mut frames, _) = greet(stream, Role::Visitor).await?;
        request(&mut frames, &Request::Stop, &[]).await
    };
    match asked.await {
        Ok(()) if process.ended().await => return Ok(true),
        Ok(()) => warn!("keeper did not exit after the stop request; killing it"),
        Err(error) => {
            warn!(error = %Chain(&error), "cannot send the stop request; killing the keeper")
        }
    }
    process.kill().await.map(|()| true)
}

/// Kills the unresponsive keeper of a run directory.
pub(super) async fn kill(run_dir: &Path) -> Result<(), ClientError> {
    let Some(stream) = connect(run_dir).await? else { return Ok(()) };
    match Process::from_peer(&stream)? {
        Some(process) => process.kill().await,
        None => Ok(()),
    }
}

/// A keeper's process.
struct Process {
    pid: Pid,
    descriptor: Arc<OwnedFd>,
}

impl Process {
    /// Identifies the process at the other end of `stream`; `None` if it has exited. The pidfd
    /// protects against pid reuse.
    fn from_peer(stream: &UnixStream) -> Result<Option<Self>, ClientError> {
        let pid = socket_peercred(stream).map_err(|errno| ClientError::Connect(errno.into()))?.pid;
        match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(descriptor) => Ok(Some(Self { pid, descriptor: Arc::new(descriptor) })),
            Err(rustix::io::Errno::SRCH) => Ok(None),
            Err(errno) => Err(ClientError::Connect(errno.into())),
        }
    }

    async fn kill(&self) -> Result<(), ClientError> {
        // Ignore the error, because the process may have exited already.
        let _ = pidfd_send_signal(&self.descriptor, Signal::KILL);
        if self.ended().await {
            Ok(())
        } else {
            Err(ClientError::Stuck { pid: self.pid.as_raw_nonzero().get() })
        }
    }

    /// Waits for the process to exit, which makes its pidfd readable (pidfd_open(2)). Returns
    /// whether it exited in time.
    async fn ended(&self) -> bool {
        let process = self.descriptor.clone();
        let wait = move || {
            let within = Timespec::try_from(ANSWER_WITHIN).ok();
            poll(&mut [PollFd::new(&process, PollFlags::IN)], within.as_ref()).is_ok_and(|n| n > 0)
        };
        tokio::task::spawn_blocking(wait).await.unwrap_or(false)
    }
}
