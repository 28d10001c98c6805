//! A host of the demo: starts its agent, and runs commands in its network namespace.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::Context;
use api::client::Client;
use api::error::{Failure, report};
use api::types::Status;
use client::terminal::output::Io;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use sandbox::{NOT_EXECUTABLE, NOT_FOUND};
use tokio::time::{Instant, sleep};

use super::progress::{DEADLINE, POLL};
use super::{directory, fabric};

/// A host with a running agent.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) number: u8,
    pub(super) client: Client,
    agent: Child,
}

impl Host {
    /// Starts the agent in the host's namespace, which must exist.
    pub(super) fn start(number: u8) -> anyhow::Result<Self> {
        let directory = directory::host(number);
        fs::create_dir_all(&directory).context("cannot make a host's directory")?;
        // Pass an empty file, so that the agent does not read this machine's configuration.
        let config = directory.join("config.yaml");
        fs::write(&config, "").context("cannot write a host's configuration")?;
        let line = format!("overlayd agent --config {} --name h{number}", config.display());
        let agent = spawn(number, &line, "agent").context("cannot start an agent")?;
        Ok(Self { number, client: Client::new(socket(number)), agent })
    }

    /// The node name.
    pub(super) fn name(&self) -> String {
        fabric::name(self.number)
    }

    /// Waits until the agent responds.
    pub(super) async fn wait_until_ready(&mut self) -> anyhow::Result<Status> {
        let deadline = Instant::now() + DEADLINE;
        loop {
            match self.client.status().await {
                Ok(status) => return Ok(status),
                Err(error) if Instant::now() >= deadline => return Err(Failure::from(error).into()),
                Err(_) => {}
            }
            if let Some(status) = self.agent.try_wait()? {
                return Err(Failure::new(format!("the agent on {} exited", self.name()))
                    .because_of(format!(
                        "{status}; the end of its log:\n{}",
                        log_tail(self.number, "agent")
                    ))
                    .into());
            }
            sleep(POLL).await;
        }
    }
}

/// Replaces this process with a command on a host. Returns only if the command cannot be executed.
pub(super) fn exec(number: u8, command: &[OsString], io: &mut Io<'_>) -> anyhow::Result<u8> {
    let name = fabric::namespace(number);
    let namespace = File::open(fabric::path(&name)).map_err(|error| {
        Failure::new(format!("the demo has no host {number}"))
            .because_of(error)
            .hint("start the demo with `overlayd demo`; `ip netns` lists its hosts as ovd-N")
    })?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .context("cannot enter the host's network namespace")?;

    let (program, arguments) = command.split_first().expect("clap requires one");
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env("OVERLAYD_SOCKET", socket(number))
        .env("OVERLAYD_RUN_DIR", run_dir(number))
        .env("OVERLAYD_DATA_DIR", directory::host(number).join("data"));
    for variable in PROXY_VARIABLES {
        command.env_remove(variable);
    }
    if let Some(path) = search_path() {
        command.env("PATH", path);
    }
    let error = command.exec();
    let exit =
        if error.kind() == std::io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE };
    let failure = Failure::new(format!("cannot execute {}", program.display())).because_of(error);
    io.explain(&report(&failure.into()))?;
    Ok(exit)
}

/// `PATH` with this binary's directory in front, so that a host's `overlayd` is this one.
fn search_path() -> Option<OsString> {
    let own = std::env::current_exe().ok()?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::iter::once(own.parent()?.to_owned()).chain(std::env::split_paths(&path));
    std::env::join_paths(directories).ok()
}

/// Builds the command that runs `line` on a host, in the demo's directory. The line is split at
/// spaces, without a shell.
///
/// The command gets its own process group, so that Ctrl-C reaches only the demo, which then stops
/// its processes in order.
pub(super) fn command(number: u8, line: &str) -> Command {
    let mut command = Command::new(SELF);
    let settings = std::env::vars_os()
        .map(|(variable, _)| variable)
        .filter(|variable| variable.as_encoded_bytes().starts_with(b"OVERLAYD_"));
    for variable in settings.chain([OsString::from("NOTIFY_SOCKET")]) {
        command.env_remove(variable);
    }
    command
        .args(["demo", "exec", &number.to_string(), "--"])
        .args(line.split(' ').map(|word| if word == "overlayd" { SELF } else { word }))
        .current_dir(directory::DIRECTORY)
        .stdin(Stdio::null())
        .process_group(0);
    command
}

/// Starts `line` in the background on a host. Its output goes to the log called `name`.
pub(super) fn spawn(number: u8, line: &str, name: &str) -> std::io::Result<Child> {
    let output = File::create(log(number, name))?;
    command(number, line).stdout(output.try_clone()?).stderr(output).spawn()
}

/// The last lines of a background command's output.
pub(super) fn log_tail(number: u8, name: &str) -> String {
    let text = fs::read_to_string(log(number, name)).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(10)..].join("\n")
}

fn run_dir(number: u8) -> PathBuf {
    directory::host(number).join("run")
}

fn socket(number: u8) -> PathBuf {
    run_dir(number).join(api::client::API_SOCKET)
}

fn log(number: u8, what: &str) -> PathBuf {
    directory::host(number).join(format!("{what}.log"))
}

/// This binary, whatever its file is called.
const SELF: &str = "/proc/self/exe";
/// The proxy variables to unset, because the demo's hosts cannot reach the caller's proxy.
const PROXY_VARIABLES: [&str; 4] = ["http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"];
