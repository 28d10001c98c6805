//! Starts a keeper process if none is running.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// Why the keeper could not be started. A keeper that is only slow to respond is left running.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// The agent runs as a systemd unit, whose children are killed with it. The keeper needs its
    /// own unit.
    #[error(
        "the keeper is not running; under systemd, start it with `systemctl start overlayd-keeper`"
    )]
    OwnUnit,
    /// The process or its log cannot be created.
    #[error("cannot start the keeper")]
    Spawn(#[source] io::Error),
    /// The keeper exited immediately.
    #[error("the keeper exited during startup ({status}); see {}", log.display())]
    Ended {
        /// The exit status.
        status: String,
        /// The keeper's log file.
        log: PathBuf,
    },
    /// The keeper does not respond.
    #[error("the keeper did not respond within {} s; see {}", ANSWER_WITHIN.as_secs(), log.display())]
    Silent {
        /// The keeper's log file.
        log: PathBuf,
    },
}

/// Starts `program keeper --run-dir RUN_DIR`, optionally with Docker's plugin socket, and waits
/// until it responds. The keeper outlives this process.
///
/// # Errors
/// See [`LaunchError`].
pub(crate) async fn launch(
    program: &Path,
    run_dir: &Path,
    plugin: Option<&Path>,
) -> Result<UnixStream, LaunchError> {
    if is_main_of_unit() {
        return Err(LaunchError::OwnUnit);
    }
    let log = run_dir.join(LOG);
    let mut child = spawn(program, run_dir, plugin, &log).map_err(LaunchError::Spawn)?;
    info!(pid = child.id(), log = %log.display(), "keeper started");
    let deadline = Instant::now() + ANSWER_WITHIN;
    loop {
        if let Ok(stream) = UnixStream::connect(run_dir.join(SOCKET)).await {
            tokio::spawn(reap(child));
            return Ok(stream);
        }
        if let Some(status) = child.try_wait().map_err(LaunchError::Spawn)? {
            return Err(LaunchError::Ended { status: status.to_string(), log });
        }
        if Instant::now() >= deadline {
            // Leave the keeper running. If it finishes starting, the next attempt connects to it.
            tokio::spawn(reap(child));
            return Err(LaunchError::Silent { log });
        }
        sleep(POLL).await;
    }
}

fn spawn(program: &Path, run_dir: &Path, plugin: Option<&Path>, log: &Path) -> io::Result<Child> {
    let output = open_log(log)?;
    let mut command = Command::new(program);
    configure(&mut command, run_dir, plugin)?;
    command
        .env_remove("OVERLAYD_TOKEN")
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .spawn()
}

/// Adds the arguments and variables that make a command the keeper of a run dir.
pub(crate) fn configure(
    command: &mut Command,
    run_dir: &Path,
    plugin: Option<&Path>,
) -> io::Result<()> {
    command
        .arg("keeper")
        .arg("--run-dir")
        .arg(std::path::absolute(run_dir)?)
        .args(plugin.iter().flat_map(|socket| ["--docker-plugin".as_ref(), socket.as_os_str()]))
        // Pass the setting explicitly, because the keeper may read a different configuration file
        // than this agent.
        .env("OVERLAYD_DOCKER_ENABLED", plugin.is_some().to_string());
    Ok(())
}

/// Opens the log for appending. A log that has grown too long is truncated.
fn open_log(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
    if file.metadata()?.len() > LOG_LIMIT_BYTES {
        file.set_len(0)?;
    }
    Ok(file)
}

async fn reap(mut child: Child) {
    match child.wait().await {
        Ok(status) if status.success() => {}
        Ok(status) => warn!(%status, "keeper exited"),
        Err(error) => warn!(%error, "cannot wait for the keeper process"),
    }
}

/// Whether systemd started this very process (systemd.exec(5): `SYSTEMD_EXEC_PID`), so that its
/// cgroup is a unit's.
pub(crate) fn is_main_of_unit() -> bool {
    std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string())
}

/// The name of the keeper's process.
pub(crate) const NAME: &str = "overlayd-keeper";
/// Name of the keeper's socket in the run dir.
pub(crate) const SOCKET: &str = "keeper.sock";
/// Name of the keeper's log in the run dir.
pub(crate) const LOG: &str = "keeper.log";
/// The timeout for a new keeper to respond.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// The polling interval while the keeper starts.
const POLL: Duration = Duration::from_millis(10);
/// The size above which the log is truncated when a new keeper starts.
const LOG_LIMIT_BYTES: u64 = 4 << 20;
