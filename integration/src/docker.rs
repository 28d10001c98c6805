//! Docker daemons on lab hosts, and the test image that their containers run.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::compose;
use crate::eventually::eventually;
use crate::features::{current_docker_programs, docker_programs};
use crate::host::Host;
use crate::namespace::Namespace;
use crate::process::Job;

/// A host's Docker daemon. Dropping it stops the daemon and its containers.
#[derive(Debug)]
pub struct Engine<'a> {
    /// The daemon's host.
    pub host: &'a Host,
    home: PathBuf,
    /// The directory of the Docker binaries, or `None` for the system's.
    programs: Option<PathBuf>,
    has_containerd_store: bool,
    daemon: Mutex<Option<Job>>,
}

impl<'a> Engine<'a> {
    /// Configures the host's agent to serve the plugin, and starts a Docker daemon that uses it.
    /// Call this before the agent starts, because the agent reads its configuration only then.
    ///
    /// # Errors
    /// The daemon does not start.
    pub fn start(host: &'a Host) -> Result<Self> {
        Self::start_with(host, docker_programs(), false)
    }

    /// As [`Engine::start`], with Docker 28 or later. Needs [`crate::Feature::CurrentDocker`].
    ///
    /// # Errors
    /// The daemon does not start.
    pub fn start_current(host: &'a Host) -> Result<Self> {
        Self::start_with(host, Some(current_docker_programs()?), false)
    }

    /// As [`Engine::start_current`], with the containerd image store, Docker 29's default.
    ///
    /// # Errors
    /// The daemon does not start.
    pub fn start_with_containerd_store(host: &'a Host) -> Result<Self> {
        Self::start_with(host, Some(current_docker_programs()?), true)
    }

    fn start_with(
        host: &'a Host,
        programs: Option<PathBuf>,
        has_containerd_store: bool,
    ) -> Result<Self> {
        let home = host.home().join("docker");
        for part in ["run", "machine/docker/plugins"] {
            fs::create_dir_all(home.join(part))?;
        }
        let engine = Self { host, home, programs, has_containerd_store, daemon: Mutex::default() };
        let features = r#"{"features": {"containerd-snapshotter": true}}"#;
        fs::write(engine.at("daemon.json"), if has_containerd_store { features } else { "{}" })?;
        let (plugin, socket) =
            (engine.at("machine/docker/plugins/overlayd.sock"), engine.at("docker.sock"));
        let config = host.run_dir().with_file_name("config.yaml");
        let text = fs::read_to_string(&config)?;
        let docker = format!("docker:\n  plugin_socket: {plugin}\n  socket: {socket}\n");
        fs::write(&config, text + &docker)?;
        // Make the daemon's run directory a shared mount, so that the agent sees the sandbox
        // namespaces that the daemon mounts there.
        let run = engine.at("run");
        host.exec(&["sh", "-c", &format!("mount --bind {run} {run}; mount --make-shared {run}")])?;
        engine.daemon()?;
        engine.image()?;
        Ok(engine)
    }

    /// Starts the daemon.
    ///
    /// # Errors
    /// The daemon does not respond in time.
    pub fn daemon(&self) -> Result<()> {
        let path = self.programs.iter().map(|bin| format!("PATH={}:$PATH", bin.display()));
        // The daemon gets a private /run, because it discovers plugins there, and containers may
        // mount its socket from there.
        let script = format!(
            "for m in / /run; do mount --make-private $m 2>/dev/null; done
             mount --bind {} /run; {} exec dockerd \"$@\"",
            self.at("machine"),
            path.collect::<String>()
        );
        let mut command = self.host.command("unshare");
        command.args(["--mount", "--propagation", "unchanged", "sh", "-c", &script, "sh"]);
        command.args(["--data-root", &self.at("data"), "--exec-root", &self.at("run")]);
        // Use `vfs`, because other storage drivers need mounts that a restarted daemon's new mount
        // namespace would lack. containerd calls it `native`.
        let driver = if self.has_containerd_store { "native" } else { "vfs" };
        command.args(["--pidfile", &self.at("pid"), "--storage-driver", driver]);
        command.args(["--config-file", &self.at("daemon.json")]);
        command.args(["--host", &format!("unix://{}", self.at("docker.sock"))]);
        command.args(["--host", "unix:///run/docker.sock"]);
        // Otherwise Swarm asks a registry for the image of each task.
        command.env("DOCKER_SERVICE_PREFER_OFFLINE_IMAGE", "1");
        let mut job = self.host.spawn_command(command)?;
        eventually("dockerd answers", TIMEOUT, || {
            ensure!(job.is_running()?, "it ended: {}", job.stderr());
            self.docker(&["version"])
        })?;
        *self.running() = Some(job);
        Ok(())
    }

    /// Kills the daemon with SIGKILL. Its containers keep running.
    ///
    /// # Errors
    /// The daemon is not running, or cleanup fails.
    pub fn kill(&self) -> Result<()> {
        let daemon = self.running().take().context("it runs")?;
        daemon.stop(Signal::KILL, TIMEOUT)?;
        // containerd exits shortly after the daemon. A stale pid file would make the next daemon
        // wait for it.
        let file = self.at("run/containerd/containerd.pid");
        let pid = fs::read_to_string(&file)?;
        eventually("containerd has ended", TIMEOUT, || {
            let program = fs::read_link(format!("/proc/{}/exe", pid.trim()));
            ensure!(program.is_err(), "{program:?} runs");
            Ok(())
        })?;
        fs::remove_file(&file).map_err(Into::into)
    }

    /// Stops the daemon gracefully.
    ///
    /// # Errors
    /// The daemon is not running, or does not exit.
    pub fn stop(&self) -> Result<()> {
        let daemon = self.running().take().context("it runs")?;
        daemon.stop(Signal::TERM, TIMEOUT)?.ok().map(drop)
    }

    /// Whether the daemon has been started, and not stopped or killed since.
    pub fn is_running(&self) -> bool {
        self.running().is_some()
    }

    /// The first process of each running container.
    pub(crate) fn container_pids(&self) -> Result<Vec<u32>> {
        let ids = self.docker(&["ps", "--quiet", "--filter", "status=running"])?;
        ids.lines().map(|id| self.pid(id)).collect()
    }

    /// The ID of a running container's first process.
    ///
    /// # Errors
    /// There is no such container.
    pub fn pid(&self, container: &str) -> Result<u32> {
        Ok(self.docker(&["inspect", "--format", "{{.State.Pid}}", container])?.parse()?)
    }

    /// A running container's network namespace.
    ///
    /// # Errors
    /// There is no such container.
    pub fn namespace(&self, container: &str) -> Result<Namespace> {
        self.pid(container).map(Namespace::of_process)
    }

    /// The network namespaces that the daemon has created, including those of Swarm's networks.
    ///
    /// # Errors
    /// The daemon has never created one.
    pub fn namespaces(&self) -> Result<Vec<Namespace>> {
        let entries = fs::read_dir(self.at("run/netns"))?;
        entries.map(|entry| Ok(Namespace::at(entry?.path()))).collect()
    }

    /// Builds the test image from local binaries: a web server and client tools.
    fn image(&self) -> Result<()> {
        let root = self.home.join("root");
        make_root(self.host, &root)?;
        let (root, socket) = (root.display(), self.at("docker.sock"));
        let docker = self.client();
        let script = format!("tar -C {root} -c . | {docker} --host unix://{socket} import - image");
        self.host.exec(&["sh", "-c", &script]).map(drop)
    }

    /// Gives the host a `docker` that uses this daemon. `docker compose` works after
    /// [`crate::fetch_compose`].
    ///
    /// # Errors
    /// A write fails.
    pub fn install_client(&self) -> Result<()> {
        let plugins = self.home.join("client/cli-plugins");
        fs::create_dir_all(&plugins)?;
        symlink(compose::plugin()?, plugins.join("docker-compose"))?;
        let (socket, config, client) = (self.at("docker.sock"), self.at("client"), self.client());
        let variables =
            format!("DOCKER_HOST=unix://{socket} DOCKER_CONFIG={config} DOCKER_CONTEXT=");
        self.host.add_program("docker", &format!("{variables} exec {client} \"$@\""))
    }

    /// Makes this daemon the manager of a new Docker Swarm, and joins `workers` to it.
    ///
    /// # Errors
    /// A command fails.
    pub fn form_swarm(&self, workers: &[Self]) -> Result<()> {
        let address = self.host.address();
        self.docker(&["swarm", "init", "--advertise-addr", &address])?;
        workers.iter().try_for_each(|worker| worker.join_swarm(self))
    }

    /// Joins the Swarm of `manager` as a worker.
    ///
    /// # Errors
    /// A command fails.
    pub fn join_swarm(&self, manager: &Self) -> Result<()> {
        let token = manager.docker(&["swarm", "join-token", "--quiet", "worker"])?;
        self.docker(&["swarm", "join", "--token", &token, &manager.host.address()]).map(drop)
    }

    /// Runs a `docker` command and returns its output.
    ///
    /// # Errors
    /// The command fails.
    pub fn docker(&self, args: &[&str]) -> Result<String> {
        let (docker, socket) = (self.client(), format!("unix://{}", self.at("docker.sock")));
        let said = self.host.exec(&[&[&docker, "--host", &socket], args].concat())?;
        Ok(said.trim().to_owned())
    }

    /// Runs a `docker` command that must fail, and returns its error message.
    ///
    /// # Errors
    /// The command succeeds.
    pub fn refusal(&self, args: &[&str]) -> Result<String> {
        let socket = format!("unix://{}", self.at("docker.sock"));
        let mut command: Command = self.host.command(self.client());
        let output = command.args(["--host", &socket]).args(args).output()?;
        ensure!(!output.status.success(), "it succeeds: {args:?}");
        Ok(String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Fetches a URL from a new container on `network`.
    ///
    /// # Errors
    /// The request fails.
    pub fn fetch(&self, network: &str, url: &str) -> Result<String> {
        let curl = ["curl", "-sS", "--max-time", "10", url];
        self.docker(&[&["run", "--rm", "--network", network, "image"], &curl[..]].concat())
    }

    /// Waits until Docker has a network.
    ///
    /// # Errors
    /// The wait times out.
    pub fn has_network(&self, name: &str) -> Result<()> {
        eventually(&format!("Docker has network {name}"), TIMEOUT, || {
            let names = self.docker(&["network", "ls", "--format", "{{.Name}}"])?;
            ensure!(names.lines().any(|line| line == name), "{names}");
            Ok(())
        })
    }

    /// What the running daemon has logged.
    pub fn log(&self) -> String {
        self.running().as_ref().map(Job::stderr).unwrap_or_default()
    }

    fn client(&self) -> String {
        let own = self.programs.as_ref().map(|bin| bin.join("docker").display().to_string());
        own.unwrap_or_else(docker_client)
    }

    fn running(&self) -> MutexGuard<'_, Option<Job>> {
        self.daemon.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A path in the daemon's own directory.
    pub fn at(&self, name: &str) -> String {
        self.home.join(name).to_string_lossy().into_owned()
    }
}

impl Drop for Engine<'_> {
    fn drop(&mut self) {
        if self.is_running() {
            // Best effort: the lab cleans up any leftovers.
            let all = self.docker(&["ps", "--all", "--quiet"]).unwrap_or_default();
            let all: Vec<_> = all.split_whitespace().collect();
            if !all.is_empty() {
                let _ = self.docker(&[&["rm", "--force"], &*all].concat());
            }
            let _ = self.stop();
        }
    }
}

/// Builds a container root filesystem from local binaries, so that no registry is needed. It has
/// client tools and a web server whose page names the host.
///
/// # Errors
/// A program is missing, or a write fails.
pub fn make_root(host: &Host, root: &Path) -> Result<()> {
    for directory in ["bin", "dev", "etc", "proc", "sys", "tmp", "www"] {
        fs::create_dir_all(root.join(directory))?;
    }
    fs::write(root.join("www/index.html"), format!("hello from {}\n", host.name()))?;
    fs::write(root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
    let root = root.display();
    let script = format!(
        "set -e; programs=$(which busybox curl); cp -L $programs {root}/bin/
         cp -L --parents $(ldd $programs 2>/dev/null | grep -oP '\\s\\K/\\S+' | sort -u) {root}
         for a in sh sleep true ip httpd nslookup test; do ln -sf busybox {root}/bin/$a; done"
    );
    host.exec(&["sh", "-c", &script]).map(drop)
}

/// The Docker client that matches the daemon's version. A newer one earlier in `PATH` may not be
/// fully compatible.
pub fn docker_client() -> String {
    docker_programs().unwrap_or_else(|| "/usr/bin".into()).join("docker").display().to_string()
}

/// The timeout for Docker, which is slow to start and to stop containers.
const TIMEOUT: Duration = Duration::from_secs(60);
