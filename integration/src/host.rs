//! A host: a network namespace with an agent.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;

use crate::eventually;
use crate::fabric;
use crate::features::docker_programs;
use crate::namespace::Namespace;
use crate::outside::NameServer;
use crate::owner::{MARK, Owner};
use crate::process::{Finished, Job, output};
use crate::reaper::mounts_below;
use crate::release::{Release, binary};
use crate::sandbox::Sandbox;
use crate::traces::Traces;

/// A host: its namespace, its directories, and its agent while one runs.
#[derive(Debug)]
pub struct Host {
    name: String,
    number: usize,
    owner: Owner,
    namespace: Namespace,
    directory: PathBuf,
    agent: Mutex<Option<Job>>,
    /// The release that is installed, if not the binary under test.
    release: Mutex<Option<Release>>,
    /// Extra environment variables for agents. The last value of a name wins.
    variables: Mutex<Vec<(String, String)>>,
}

impl Host {
    pub(crate) fn new(number: usize, owner: &Owner, namespace: Namespace) -> Result<Self> {
        let name = format!("h{number}");
        let directory = owner.directory().join(&name);
        fs::create_dir(&directory)?;
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o711))?;
        for part in ["home", "jobs"] {
            fs::create_dir(directory.join(part))?;
        }
        fs::write(directory.join("home/index.html"), format!("hello from {name}\n"))?;
        let fast_path = std::env::var("OVERLAYD_TEST_FAST_PATH");
        let fast_path = fast_path.map(|mode| format!("fast_path: {mode}\n")).unwrap_or_default();
        fs::write(
            directory.join("config.yaml"),
            format!("{fast_path}dns:\n  upstreams: [{}]\n", fabric::ROUTER),
        )?;
        let (agent, release, variables) = Default::default();
        Ok(Self { name, number, owner: *owner, namespace, directory, agent, release, variables })
    }

    /// The host and node name: `h1`, `h2` and so on.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The host's IPv4 underlay address.
    pub fn address(&self) -> String {
        fabric::address(self.number)
    }

    /// The host's IPv6 address on the same link. Agents do not use it between themselves.
    pub fn address_v6(&self) -> String {
        fabric::address_v6(self.number)
    }

    /// The host's network namespace.
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Starts a DNS server on this host that resolves only `name`.
    ///
    /// # Errors
    /// The DNS port is in use.
    pub fn name_server(&self, name: &str, address: std::net::Ipv4Addr) -> Result<NameServer> {
        NameServer::start(&self.namespace, &self.address(), name, address)
    }

    /// The agent's configuration file.
    pub fn config_file(&self) -> PathBuf {
        self.directory.join("config.yaml")
    }

    /// Sets a key in the configuration file, or removes it if `value` is `None`. The agent reads
    /// the file when it starts.
    pub fn configure(&self, key: &str, value: Option<&str>) -> Result<()> {
        let (config, prefix) = (fs::read_to_string(self.config_file())?, format!("{key}:"));
        let mut lines: Vec<_> =
            config.lines().filter(|line| !line.starts_with(&prefix)).map(String::from).collect();
        lines.extend(value.map(|value| format!("{prefix} {value}")));
        Ok(fs::write(self.config_file(), lines.join("\n") + "\n")?)
    }

    /// The working directory for commands. Its `index.html` contains `hello from <name>`.
    pub fn home(&self) -> PathBuf {
        self.directory.join("home")
    }

    /// The agent's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// The directory with the releases and the copied files of each project.
    pub fn state_directory(&self) -> PathBuf {
        self.directory.join("data-shared/state/overlayd").join(&self.name)
    }

    /// The agent's run directory.
    pub fn run_dir(&self) -> PathBuf {
        self.directory.join("run")
    }

    /// The path of a network's discovery socket.
    pub fn discovery_socket(&self, network: &str) -> PathBuf {
        self.run_dir().join("discovery").join(network).join("docker.sock")
    }

    /// A directory that is first in this host's `PATH`. A test creates it to replace programs.
    pub fn programs(&self) -> PathBuf {
        self.directory.join("programs")
    }

    /// Puts a shell script into [`Host::programs`]. A link of that name is replaced, not followed.
    pub fn add_program(&self, name: &str, script: &str) -> Result<()> {
        fs::create_dir_all(self.programs())?;
        let path = self.programs().join(name);
        if path.is_symlink() {
            fs::remove_file(&path)?;
        }
        fs::write(&path, format!("#!/bin/sh\n{script}\n"))?;
        Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
    }

    /// The directory for the output of background commands.
    pub fn jobs(&self) -> PathBuf {
        self.directory.join("jobs")
    }

    /// Chooses the build that later commands and agents run: a release, or with `None` the binary
    /// under test.
    pub fn install(&self, release: Option<Release>) {
        *self.release.lock().unwrap_or_else(PoisonError::into_inner) = release;
    }

    /// Limits the fast path of later agents to the features of a Linux version, such as `6.12.0`.
    pub fn assume_kernel(&self, version: &str) {
        self.set_agent_variable("OVERLAYD_TEST_KERNEL", version);
    }

    /// Sets an environment variable for later agents.
    pub fn set_agent_variable(&self, name: &str, value: &str) {
        let mut variables = self.variables.lock().unwrap_or_else(PoisonError::into_inner);
        variables.push((name.into(), value.into()));
    }

    /// Installs a build and restarts the agent, as a package upgrade or downgrade does.
    ///
    /// # Errors
    /// No agent runs, or the new one does not start.
    pub fn switch_to(&self, release: Option<Release>) -> Result<()> {
        self.install(release);
        self.stop_agent()?;
        self.start_agent(&[])
    }

    /// This host's status, without waiting for the problems of other hosts.
    ///
    /// # Errors
    /// The agent does not respond.
    pub fn local_status(&self) -> Result<Value> {
        self.json(&["status", "--local"])
    }

    /// Waits until this host reports the problem `code`. If `is_reported` is false, waits until the
    /// host no longer reports it.
    ///
    /// # Errors
    /// The wait times out.
    pub fn expect_problem(&self, code: &str, is_reported: bool) -> Result<()> {
        eventually(&format!("{code} is reported: {is_reported}"), Duration::from_secs(30), || {
            let status = self.local_status()?;
            let problems = status["problems"].as_array().context("a list of problems")?;
            ensure!(
                problems.iter().any(|problem| problem["code"] == code) == is_reported,
                "{status}"
            );
            Ok(())
        })
    }

    /// Whether later commands and agents run a release, and not the binary under test.
    pub(crate) fn has_release(&self) -> bool {
        self.release.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    fn binary(&self) -> Result<PathBuf> {
        let release = *self.release.lock().unwrap_or_else(PoisonError::into_inner);
        release.map_or_else(binary, Release::binary)
    }

    /// Builds a command that runs in this host's namespace and home directory. Its environment
    /// points `overlayd` at this host's agent.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = self.namespace.command(program);
        clean(&mut command, &self.owner);
        let path = command.get_envs().find(|(name, _)| *name == "PATH").and_then(|(_, path)| path);
        let path = format!("{}:{}", self.programs().display(), path.unwrap_or_default().display());
        command
            .env("PATH", path)
            .current_dir(self.home())
            .env("HOME", self.home())
            .env_remove("DOCKER_CONFIG")
            .env_remove("DOCKER_AUTH_CONFIG")
            .env("OVERLAYD_SOCKET", self.run_dir().join("api.sock"))
            .env("OVERLAYD_DATA_DIR", self.data_dir())
            .env("OVERLAYD_RUN_DIR", self.run_dir());
        command
    }

    /// Builds a command for a shell script in which `overlayd` is this host's binary. Further
    /// arguments are the script's `$@`.
    ///
    /// # Errors
    /// There is no binary.
    pub fn script(&self, script: &str) -> Result<Command> {
        let mut command = self.command("sh");
        command.args(["-ec", &format!("overlayd() {{ \"$0\" \"$@\"; }}\n{script}")]);
        command.arg(self.binary()?);
        Ok(command)
    }

    /// Runs a command on this host and returns its stdout.
    ///
    /// # Errors
    /// The command fails.
    pub fn exec(&self, words: &[&str]) -> Result<String> {
        let (program, args) = words.split_first().context("no command")?;
        output(self.command(program).args(args))
    }

    /// Runs `overlayd` with these arguments, and waits for it to exit.
    ///
    /// # Errors
    /// The command cannot be started, or times out. A non-zero exit code is not an error.
    pub fn overlayd(&self, args: &[&str]) -> Result<Finished> {
        self.spawn(args)?.wait(TIMEOUT)
    }

    /// Runs `overlayd … --json` and parses its output.
    ///
    /// # Errors
    /// The command fails, or its output is not JSON.
    pub fn json(&self, args: &[&str]) -> Result<Value> {
        let answer = self.overlayd(&[args, &["--json"]].concat())?.ok()?;
        serde_json::from_str(&answer)
            .with_context(|| format!("overlayd {} --json: not JSON: {answer}", args.join(" ")))
    }

    /// Like [`Host::json`], for commands that print a list.
    ///
    /// # Errors
    /// The command fails, or its output is not a list.
    pub fn list(&self, args: &[&str]) -> Result<Vec<Value>> {
        match self.json(args)? {
            Value::Array(items) => Ok(items),
            other => anyhow::bail!("overlayd {} --json: not a list: {other}", args.join(" ")),
        }
    }

    /// Writes `stack.yaml` in the home directory, and applies it.
    pub fn apply(&self, stack: &str) -> Result<()> {
        let path = self.home().join("stack.yaml");
        fs::write(&path, stack)?;
        self.overlayd(&["apply", "-f", &path.to_string_lossy()])?.ok().map(drop)
    }

    /// The agent's metrics, read from its API socket.
    pub fn metrics(&self) -> Result<String> {
        let socket = self.run_dir().join("api.sock").display().to_string();
        self.exec(&["curl", "-s", "--unix-socket", &socket, "http://overlayd/metrics"])
    }

    /// Joins the cluster of `manager` as a worker, with a new token.
    pub fn join(&self, manager: &Self) -> Result<()> {
        let token = manager.overlayd(&["token", "create", "-q"])?.ok()?;
        self.overlayd(&["join", &manager.address(), "--token", token.trim()])?.ok().map(drop)
    }

    /// Starts `overlayd` with these arguments in the background.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn spawn(&self, args: &[&str]) -> Result<Job> {
        let mut command = self.command(self.binary()?);
        command.args(args);
        self.spawn_command(command)
    }

    /// As [`Host::spawn`], with the default action for SIGINT, as in a terminal. A test that a shell
    /// runs in the background would pass on an ignored SIGINT.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn spawn_interruptible(&self, args: &[&str]) -> Result<Job> {
        let mut command = self.command("env");
        command.arg("--default-signal=INT").arg(self.binary()?).args(args);
        self.spawn_command(command)
    }

    /// Starts any command made by [`Host::command`] in the background.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn spawn_command(&self, command: Command) -> Result<Job> {
        Job::start(command, &self.jobs())
    }

    /// Starts `overlayd run --network N [flags] -- …` in the background, and waits until its
    /// endpoint is up. If another host has just created the network, this waits for the network to
    /// propagate.
    ///
    /// # Errors
    /// The command exits, or its endpoint is not ready in time.
    pub fn run(&self, network: &str, name: &str, words: &[&str]) -> Result<Sandbox> {
        self.run_with(network, name, &[], words)
    }

    /// As [`Host::run`], with more flags.
    ///
    /// # Errors
    /// As [`Host::run`].
    pub fn run_with(
        &self,
        network: &str,
        name: &str,
        flags: &[&str],
        words: &[&str],
    ) -> Result<Sandbox> {
        let args = [&["run", "--network", network, "--name", name], flags, &["--"], words].concat();
        let mut job = self.spawn(&args)?;
        let goes_on = |job: &mut Job| {
            if !job.is_running()? {
                let (what, out, err) = (job.what().to_owned(), job.stdout(), job.stderr());
                anyhow::bail!("ended: {what}\n{err}{out}");
            }
            Ok(())
        };
        let endpoint = eventually(&format!("{name} is up on {network}"), TIMEOUT, || {
            if !job.is_running()? && job.stderr().contains(&format!("no network {network}")) {
                self.overlayd(&["network", "inspect", network])?.ok()?;
                job = self.spawn(&args)?;
            }
            goes_on(&mut job)?;
            let endpoints = self.list(&["endpoint", "ls"])?;
            let own = endpoints.into_iter().find(|one| {
                one["name"] == name
                    && one["network"] == network
                    && one["node"].as_str() == Some(self.name.as_str())
            });
            let own = own.context("no such endpoint")?;
            ensure!(own["state"] == "up" && own["pid"].is_u64(), "not up: {own}");
            Ok(own)
        })?;
        let mut sandbox = Sandbox::new(job, &endpoint)?;
        // The endpoint is ready shortly before the command is executed.
        eventually(&format!("{name} runs its command"), TIMEOUT, || {
            goes_on(sandbox.job())?;
            let command = fs::read_to_string(format!("/proc/{}/cmdline", sandbox.pid()))?;
            ensure!(!command.contains("sandbox-exec"), "it is still {command}");
            Ok(())
        })?;
        Ok(sandbox)
    }

    /// Starts the agent with extra arguments, and waits until it responds.
    ///
    /// # Errors
    /// An agent is already running, or the new one does not respond in time.
    pub fn start_agent(&self, args: &[&str]) -> Result<()> {
        let mut running = self.agent();
        ensure!(running.is_none(), "the agent of {} runs already", self.name);
        let mut agent = self.spawn_agent(args)?;
        eventually(&format!("the agent of {} answers", self.name), TIMEOUT, || {
            ensure!(agent.is_running()?, "it ended: {}", agent.stderr());
            let status = self.local_status()?;
            ensure!(status["phase"] != "starting", "it is starting");
            Ok(())
        })?;
        *running = Some(agent);
        Ok(())
    }

    /// Starts an agent and returns its job, without waiting for it to be ready.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn spawn_agent(&self, args: &[&str]) -> Result<Job> {
        self.spawn_command(self.agent_command(args)?)
    }

    /// The command that starts the agent.
    ///
    /// # Errors
    /// There is no binary.
    pub fn agent_command(&self, args: &[&str]) -> Result<Command> {
        let mut command = self.command(self.binary()?);
        command
            .arg("agent")
            .arg("--config")
            .arg(self.config_file())
            .args(["--name", &self.name])
            .args(args)
            .envs(self.clock_variables()?);
        command.envs(self.variables.lock().unwrap_or_else(PoisonError::into_inner).clone());
        Ok(command)
    }

    /// Stops the agent gracefully, and waits for it to exit.
    ///
    /// # Errors
    /// No agent is running, or it does not exit cleanly.
    pub fn stop_agent(&self) -> Result<()> {
        let agent = self.agent().take().context("no agent runs")?;
        agent.stop(Signal::TERM, TIMEOUT)?.ok().map(drop)
    }

    /// Kills the agent with SIGKILL.
    ///
    /// # Errors
    /// No agent is running.
    pub fn kill_agent(&self) -> Result<()> {
        let agent = self.agent().take().context("no agent runs")?;
        let done = agent.stop(Signal::KILL, TIMEOUT)?;
        ensure!(done.code == 128 + 9, "{done}");
        Ok(())
    }

    /// Sends the agent a signal, such as `STOP` or `CONT`.
    ///
    /// # Errors
    /// No agent is running.
    pub fn signal_agent(&self, signal: Signal) -> Result<()> {
        self.agent().as_ref().context("no agent runs")?.signal(signal)
    }

    /// Runs `work` while the agent is stopped by SIGSTOP, so that it cannot repair what `work`
    /// changes.
    ///
    /// # Errors
    /// No agent runs, or `work` fails.
    pub fn with_agent_paused<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.signal_agent(Signal::STOP)?;
        let result = work();
        self.signal_agent(Signal::CONT)?;
        result
    }

    /// The running agent's process.
    ///
    /// # Errors
    /// No agent is running.
    pub fn agent_pid(&self) -> Result<u32> {
        Ok(self.agent().as_ref().context("no agent runs")?.pid())
    }

    /// The running agent's log.
    ///
    /// # Errors
    /// No agent is running.
    pub fn agent_log(&self) -> Result<String> {
        let agent = self.agent();
        let agent = agent.as_ref().context("no agent runs")?;
        Ok(format!("{}{}", agent.stderr(), agent.stdout()))
    }

    /// Simulates a reboot by deleting `own-log` from the run directory. The agent must be stopped.
    ///
    /// # Errors
    /// The agent is running, or the file cannot be deleted.
    pub fn forget_boot(&self) -> Result<()> {
        ensure!(!self.has_agent(), "the agent of {} runs", self.name);
        let path = self.run_dir().join("own-log");
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
    }

    /// Whether an agent that this lab started still runs.
    pub fn has_agent(&self) -> bool {
        self.agent().as_mut().is_some_and(|agent| agent.is_running().unwrap_or(false))
    }

    /// A snapshot of this host's links, routes, rulesets, mounts and processes.
    ///
    /// # Errors
    /// The kernel state cannot be read.
    pub fn traces(&self) -> Result<Traces> {
        Traces::collect(&self.namespace, &self.directory)
    }

    /// [`Host::traces`] of a new agent, after it has started its keeper and, in a cluster, finished
    /// a reconcile pass.
    ///
    /// # Errors
    /// The wait times out.
    pub fn settled_traces(&self) -> Result<Traces> {
        eventually("the agent has settled", TIMEOUT, || {
            let status = self.local_status()?;
            let is_in_sync = status["data_plane"]["in_sync"] == true;
            ensure!(is_in_sync || status["phase"] == "unjoined", "{status}");
            let traces = self.traces()?;
            ensure!(traces.having("keeper --run-dir").count() == 1, "{traces}");
            Ok(traces)
        })
    }

    /// Kills the keeper, which holds the DNS sockets, ports and tunnels, with SIGKILL. A running
    /// agent restarts it.
    ///
    /// # Errors
    /// No keeper is running.
    pub fn kill_keeper(&self) -> Result<()> {
        let traces = self.traces()?;
        let keeper = traces.having("keeper --run-dir").next().context("no keeper runs")?;
        let pid = keeper.split(' ').nth(1).context("a process has a pid")?.to_owned();
        self.exec(&["kill", "-KILL", &pid]).map(drop)
    }

    /// Namespaces that the agent has mounted.
    pub fn hidden_namespaces(&self) -> Vec<Namespace> {
        mounts_below(&self.run_dir())
            .into_iter()
            .map(Namespace::at)
            .filter(Namespace::exists)
            .collect()
    }

    fn agent(&self) -> MutexGuard<'_, Option<Job>> {
        self.agent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes overlayd's variables from the command's environment, and marks the process as the lab's.
/// `PATH` starts with the Docker and `nft` under test, if any. The system directories precede the
/// inherited `PATH`, because shims such as pyenv's `python3` can take ten times as long to start.
pub(crate) fn clean(command: &mut Command, owner: &Owner) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("OVERLAYD_") {
            command.env_remove(name);
        }
    }
    command.env(MARK, owner.to_string());
    let system = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"].map(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = std::env::var_os("OVERLAYD_TEST_NFT").map(PathBuf::from).into_iter().chain(system);
    let all = docker_programs().into_iter().chain(system).chain(std::env::split_paths(&path));
    // Joining fails only if a directory contains a colon.
    command.env("PATH", std::env::join_paths(all).unwrap_or(path));
}

/// The timeout for operations that a healthy agent completes immediately.
const TIMEOUT: Duration = Duration::from_secs(30);
