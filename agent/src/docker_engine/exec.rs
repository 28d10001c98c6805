//! Runs commands in containers through Docker's exec API, so that they get the container's cgroup,
//! seccomp filter, user and environment.

use std::fs;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use bollard::Docker;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::exec::{StartExecOptions, StartExecResults};
use bollard::models::ExecConfig;
use bollard::query_parameters::InspectContainerOptions;
use futures_util::{Stream, StreamExt as _};
use keeper::process::{Process, ProcessExt};
use rustix::process::{Pid, Signal, getpgid, kill_process, kill_process_group};
use sandbox::{CheckResult, keep};
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, sleep};

use super::{connect, may_connect};

/// A container that commands are run in, one at a time.
#[derive(Clone, Debug)]
pub(crate) struct Container {
    socket: PathBuf,
    id: String,
    /// Held until the running command has exited.
    turn: Arc<Mutex<()>>,
}

type Output = Pin<Box<dyn Stream<Item = Result<LogOutput, Error>> + Send>>;

impl Container {
    /// The container with this full id.
    pub(crate) fn new(socket: &Path, id: String) -> Self {
        Self { socket: socket.to_owned(), id, turn: Arc::default() }
    }

    /// The Docker container whose init process is `process`, if there is one.
    pub(crate) async fn from_init_process(socket: &Path, process: Process) -> Option<Self> {
        let container = Self::new(socket, container_id_of_pid(process.pid)?);
        if !socket.exists() {
            return None;
        }
        let docker = container.ready().await;
        let found = docker.inspect_container(&container.id, None::<InspectContainerOptions>).await;
        let first = found.ok()?.state?.pid?;
        (first == i64::from(process.pid) && process.is_alive()).then_some(container)
    }

    /// Waits until Docker responds.
    pub(crate) async fn ready(&self) -> Docker {
        loop {
            if may_connect(&self.socket)
                && let Ok(docker) = connect(&self.socket).await
            {
                return docker;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Runs a command to completion. Dropping the future kills the command, and the next command
    /// waits until the killed one has exited.
    ///
    /// # Errors
    /// Docker rejects the exec. The text is meant for people.
    pub(crate) async fn run(&self, command: &[String]) -> Result<CheckResult, String> {
        let turn = self.turn.clone().lock_owned().await;
        let (sender, receiver) = oneshot::channel();
        let container = self.clone();
        let command = command.to_vec();
        tokio::spawn(async move {
            container.follow(command, sender).await;
            drop(turn);
        });
        let lost = |_| "the Docker exec task stopped without a result".to_owned();
        receiver.await.map_err(lost)?.map_err(|error| Chain(&error).to_string())
    }

    /// Runs a command, and kills it if the receiver is dropped.
    async fn follow(
        &self,
        command: Vec<String>,
        mut sender: oneshot::Sender<Result<CheckResult, Error>>,
    ) {
        let (docker, exec, output) = match self.start(command).await {
            Ok(started) => started,
            // Send errors are ignored here and below, because the receiver may have been dropped.
            Err(error) => return drop(sender.send(Err(error))),
        };
        tokio::select! {
            done = finish(&docker, &exec, output) => drop(sender.send(done)),
            () = sender.closed() => self.kill_exec(&docker, &exec).await,
        }
    }

    async fn start(&self, command: Vec<String>) -> Result<(Docker, String, Output), Error> {
        let docker = connect(&self.socket).await?;
        let config = ExecConfig {
            cmd: Some(command),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..ExecConfig::default()
        };
        let exec = docker.create_exec(&self.id, config).await?.id;
        match docker.start_exec(&exec, None::<StartExecOptions>).await? {
            StartExecResults::Attached { output, .. } => Ok((docker, exec, output)),
            StartExecResults::Detached => unreachable!("the exec was started in attached mode"),
        }
    }

    /// Kills a command and waits for it to exit. Docker's API cannot kill an exec.
    async fn kill_exec(&self, docker: &Docker, exec: &str) {
        let begun = Instant::now();
        // An error means that the container or Docker is gone, so the command has exited or cannot
        // be killed.
        while let Ok(seen) = docker.inspect_exec(exec).await {
            let is_over = seen.exit_code.is_some() || begun.elapsed() > STARTS_WITHIN;
            if seen.running != Some(true) && is_over {
                return;
            }
            let pid = seen.pid.and_then(|pid| u32::try_from(pid).ok()).filter(|pid| *pid > 0);
            // The cgroup check protects against pid reuse.
            if let Some(pid) =
                pid.filter(|pid| container_id_of_pid(*pid).as_ref() == Some(&self.id))
            {
                kill(pid);
            }
            sleep(SOON).await;
        }
    }
}

/// Reads a command's output and then its exit status.
async fn finish(docker: &Docker, exec: &str, mut output: Output) -> Result<CheckResult, Error> {
    let mut kept = Vec::new();
    while let Some(more) = output.next().await {
        keep(&mut kept, &more?.into_bytes());
    }
    loop {
        // Docker records the exit status shortly after the output closes.
        let seen = docker.inspect_exec(exec).await?;
        if seen.running != Some(true) && seen.exit_code.is_some() {
            return Ok(CheckResult { status: seen.exit_code, output: kept });
        }
        sleep(SOON).await;
    }
}

/// Kills a process, and its process group if it leads one.
fn kill(pid: u32) {
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return };
    // The process may have exited already.
    let _ = match getpgid(Some(pid)) {
        Ok(group) if group == pid => kill_process_group(pid, Signal::KILL),
        _ => kill_process(pid, Signal::KILL),
    };
}

/// The id of the outermost container of a process. Every engine puts the id at the end of the
/// cgroup's name.
fn container_id_of_pid(pid: u32) -> Option<String> {
    container_in(&fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?)
}

fn container_in(groups: &str) -> Option<String> {
    let mut words = groups.split(|c: char| !c.is_ascii_hexdigit());
    words.find(|word| word.len() == 64).map(str::to_owned)
}

/// The polling interval while Docker is down.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The polling interval for a command's exit.
const SOON: Duration = Duration::from_millis(50);
/// An exec that has not started after this long never will.
const STARTS_WITHIN: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_known_by_its_control_group() {
        let (id, inner) = ("0a".repeat(32), "1b".repeat(32));
        for groups in [
            format!("0::/system.slice/docker-{id}.scope\n"),
            format!("12:pids:/docker/{id}\n0::/docker/{id}\n"),
            format!("0::/docker/{id}/docker/{inner}\n"),
        ] {
            assert_eq!(container_in(&groups), Some(id.clone()), "{groups}");
        }
        assert_eq!(container_in("0::/user.slice/user-0.slice/session-2.scope\n"), None);
    }
}
