//! One of the demo's hosts: commands in its namespace, and its agent.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use api::client::Client;
use api::error::{Failure, report};
use api::types::Status;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use sandbox::{NOT_EXECUTABLE, NOT_FOUND};
use tokio::time::{Instant, sleep};

use super::{directory, fabric};
use crate::terminal::output::Io;

/// A host of a standing demo.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) number: u8,
    pub(super) client: Client,
    agent: Child,
}

impl Host {
    /// Starts the agent of a host whose namespace is there.
    pub(super) fn start(number: u8) -> anyhow::Result<Self> {
        let directory = directory::host(number);
        fs::create_dir_all(&directory).context("cannot make a host's directory")?;
        // A configuration of its own, so that the machine's does not count.
        let config = directory.join("config.yaml");
        fs::write(&config, "").context("cannot write a host's configuration")?;
        let agent = [
            OsString::from("agent"),
            "--config".into(),
            config.into(),
            "--name".into(),
            format!("h{number}").into(),
        ];
        let agent = background(number, agent, "agent").context("cannot start an agent")?;
        Ok(Self { number, client: Client::new(socket(number)), agent })
    }

    /// Its name.
    pub(super) fn name(&self) -> String {
        format!("h{}", self.number)
    }

    /// Waits until the agent answers.
    pub(super) async fn answers(&mut self) -> anyhow::Result<Status> {
        let deadline = Instant::now() + DEADLINE;
        loop {
            match self.client.status().await {
                Ok(status) => return Ok(status),
                Err(error) if Instant::now() >= deadline => return Err(Failure::from(error).into()),
                Err(_) => {}
            }
            if let Some(status) = self.agent.try_wait()? {
                let said = fs::read_to_string(log(self.number, "agent")).unwrap_or_default();
                let last: Vec<_> = said.lines().rev().take(10).collect();
                let last: Vec<_> = last.into_iter().rev().collect();
                return Err(Failure::new(format!("the agent of {} has ended", self.name()))
                    .because_of(format!("{status}; the end of its log:\n{}", last.join("\n")))
                    .into());
            }
            sleep(POLL).await;
        }
    }

    /// Starts `overlayd run` on this host, which ends with the demo.
    pub(super) fn run(&self, network: &str, name: &str, command: &[&str]) -> anyhow::Result<()> {
        let run = ["run", "--network", network, "--name", name, "--"];
        let words = run.iter().chain(command).map(OsString::from);
        background(self.number, words, name).with_context(|| format!("cannot start {name}"))?;
        Ok(())
    }

    /// Runs `overlayd run` on this host to its end, and returns what it printed.
    pub(super) async fn run_once(&self, network: &str, command: &[&str]) -> anyhow::Result<String> {
        let mut run = tokio::process::Command::new("/proc/self/exe");
        run.args(["demo", "exec", &self.number.to_string(), "--", "/proc/self/exe", "run"])
            .args(["--network", network, "--"])
            .args(command)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = run.output().await.context("cannot start `overlayd run`")?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            let what = format!("`{}` on {} failed", command.join(" "), self.name());
            return Err(Failure::new(what)
                .because_of(format!("{}: {}", output.status, said.trim()))
                .into());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// What a workload has printed, for when it does not come up.
    pub(super) fn said(&self, name: &str) -> String {
        fs::read_to_string(log(self.number, name)).unwrap_or_default().trim().to_owned()
    }
}

/// Becomes a command on a host of the demo, or says why not.
pub(super) fn exec(number: u8, command: &[OsString], io: &mut Io<'_>) -> anyhow::Result<u8> {
    let name = fabric::namespace(number);
    let namespace = File::open(fabric::path(&name)).map_err(|error| {
        Failure::new(format!("the demo has no host {number}"))
            .because_of(error)
            .hint("`overlayd demo` builds three; `ip netns` lists those that stand, as ovd-N")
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

/// Starts `overlayd` with these arguments on a host, in a process group of its own: Ctrl-C is for the demo, which ends
/// its processes itself.
fn background(
    number: u8,
    arguments: impl IntoIterator<Item = OsString>,
    what: &str,
) -> std::io::Result<Child> {
    let output = File::create(log(number, what))?;
    let settings = std::env::vars_os()
        .map(|(variable, _)| variable)
        .filter(|variable| variable.as_encoded_bytes().starts_with(b"OVERLAYD_"));
    let mut command = Command::new("/proc/self/exe");
    for variable in settings.chain([OsString::from("NOTIFY_SOCKET")]) {
        command.env_remove(variable);
    }
    command
        .args(["demo", "exec", &number.to_string(), "--"].map(OsStr::new))
        .arg("/proc/self/exe")
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .process_group(0)
        .spawn()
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

/// How long anything of the demo may take.
pub(super) const DEADLINE: Duration = Duration::from_secs(30);
/// How often to look whether it has.
pub(super) const POLL: Duration = Duration::from_millis(20);
