//! Runs a health check command inside a sandbox.
//!
//! The agent is root on the host, so it never starts the command itself. Docker's exec API starts
//! it in a container, and `overlayd run` starts it beside its own command (`sandbox::checks`).
//! Other sandboxes cannot run commands.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::mask;
use gossip::EndpointId;
use keeper::process::Process;
use sandbox::CheckResult;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::watch;

use super::state::Outcome;
use crate::docker_engine::{Container, Containers};

/// What runs in a sandbox, which decides how a command can be run there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExecContext {
    /// The Docker container that has this endpoint.
    Docker(EndpointId),
    /// A known process.
    Process(Process),
    /// The sandbox's workload is unknown.
    Unknown,
}

/// Finds the executor for a sandbox.
#[derive(Clone, Debug)]
pub(crate) struct Executors {
    /// Where `overlayd run` listens.
    pub(crate) run_dir: PathBuf,
    /// Docker's socket.
    pub(crate) docker: PathBuf,
    /// Docker's containers, once it has been asked.
    pub(crate) containers: watch::Receiver<Option<Containers>>,
}

/// Runs commands in one sandbox.
#[derive(Debug)]
pub(super) enum Executor {
    /// Docker's exec API.
    Docker(Container),
    /// The `overlayd run` process that listens on this socket.
    Run(PathBuf),
}

impl Executors {
    /// Returns when a paused container runs again. For any other sandbox it never returns.
    pub(super) async fn unpaused(&self, inside: ExecContext) {
        if let ExecContext::Docker(id) = inside {
            let mut containers = self.containers.clone();
            let is_paused = |all: &Option<Containers>| {
                all.as_ref()
                    .and_then(|all| all.get(&id))
                    .is_some_and(|container| container.is_paused)
            };
            if containers.wait_for(is_paused).await.is_ok()
                && containers.wait_for(|all| !is_paused(all)).await.is_ok()
            {
                return;
            }
        }
        std::future::pending().await
    }

    /// Finds the executor, and waits for a container that Docker has not reported yet.
    ///
    /// # Errors
    /// The sandbox has no executor. The text tells the user what to do instead.
    pub(super) async fn find(&self, inside: ExecContext) -> Result<Executor, String> {
        let found = match inside {
            ExecContext::Docker(id) => {
                let mut known = self.containers.clone();
                let is_known = |known: &Option<Containers>| {
                    known.as_ref().is_some_and(|containers| containers.contains_key(&id))
                };
                let known = known.wait_for(is_known).await;
                let container =
                    known.ok().and_then(|known| Some(known.as_ref()?.get(&id)?.id.clone()));
                container.map(|id| Executor::Docker(Container::new(&self.docker, id)))
            }
            ExecContext::Process(process) => {
                let socket = sandbox::check_socket(&self.run_dir, process.pid);
                if socket.exists() {
                    Some(Executor::Run(socket))
                } else {
                    Container::from_init_process(&self.docker, process).await.map(Executor::Docker)
                }
            }
            ExecContext::Unknown => None,
        };
        found.ok_or_else(|| NO_EXECUTOR.to_owned())
    }
}

impl Executor {
    /// Waits until the executor responds. While Docker restarts, the health of its containers is
    /// unknown.
    pub(super) async fn ready(&self) {
        if let Self::Docker(container) = self {
            container.ready().await;
        }
    }

    /// Runs a command to completion. Dropping the future kills the command. The outcome is
    /// replicated and printed, so it omits the command's arguments.
    pub(super) async fn run(&self, command: &[String]) -> Outcome {
        let line = command.join(" ");
        let program = mask::program(&line);
        let done = match self {
            Self::Docker(container) => container.run(command).await,
            Self::Run(socket) => ask(socket, command).await.unwrap_or_else(|error| {
                Err(format!(
                    "the `overlayd run` process that started it is not responding: {error}"
                ))
            }),
        };
        let CheckResult { status, output } =
            done.map_err(|why| format!("cannot run {program}: {}", mask::output(&why, command)))?;
        let output = mask::output(String::from_utf8_lossy(&output).trim(), command);
        match status {
            Some(0) => Ok(output),
            Some(status) if output.is_empty() => {
                Err(format!("{program} exited with status {status}"))
            }
            // `mask::outcome` finds the output by this prefix, also on other nodes.
            Some(status) => Err(format!("status {status}: {output}")),
            None => Err(format!("{program} was killed")),
        }
    }
}

/// Runs a command through an `overlayd run` process, which kills it if the connection closes.
async fn ask(socket: &Path, command: &[String]) -> io::Result<Result<CheckResult, String>> {
    let mut stream = UnixStream::connect(socket).await?;
    let mut line = serde_json::to_vec(command)?;
    line.push(b'\n');
    stream.write_all(&line).await?;
    let mut answer = Vec::new();
    stream.take(LONGEST_ANSWER).read_to_end(&mut answer).await?;
    Ok(serde_json::from_slice(&answer)?)
}

/// How soon to search again for a missing executor.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The health output of an endpoint in which no command can be run. Other nodes compare the
/// record with this text, so it must not change.
pub(crate) const NO_EXECUTOR: &str = "no command can be run inside it, only in Docker's containers and what `overlayd run` started: \
                      give the service `x-overlayd: {healthcheck: {tcp: PORT}}`, or `http`";
const LONGEST_ANSWER: u64 = 64 * 1024;

#[cfg(test)]
mod tests {
    use gossip::service::EndpointHealth;

    use super::*;

    #[test]
    fn the_no_executor_message_fits_into_a_health_record() {
        assert_eq!(EndpointHealth::cut(NO_EXECUTOR), NO_EXECUTOR);
    }
}
