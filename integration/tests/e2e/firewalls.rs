//! Helpers that run Docker, ufw and firewalld on a lab host, isolated from the machine.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Job, eventually};
use rustix::process::Signal;

/// A Docker daemon.
pub(crate) struct Docker(Job);

impl Docker {
    /// Stops the daemon gracefully.
    pub(crate) fn stop(self) -> Result<()> {
        self.0.stop(Signal::TERM, TIMEOUT)?.ok().map(drop)
    }
}

/// Starts a Docker daemon that keeps its state in the host's home directory.
pub(crate) fn dockerd(host: &Host) -> Result<Docker> {
    let home = host.home().join("docker");
    fs::create_dir_all(&home)?;
    let at = |name: &str| home.join(name).to_string_lossy().into_owned();
    let socket = format!("unix://{}", at("docker.sock"));
    let mut command = host.command("dockerd");
    command.args(["--data-root", &at("data"), "--exec-root", &at("run"), "--pidfile", &at("pid")]);
    command.args(["--host", &socket, "--storage-driver", "vfs", "--ip6tables", "--experimental"]);
    command.args(["--ipv6", "--fixed-cidr-v6", "fd77::/64"]);
    let mut job = host.spawn_command(command)?;
    eventually("dockerd answers", TIMEOUT, || {
        ensure!(job.is_running()?, "it ended: {}", job.stderr());
        host.exec(&["docker", "--host", &socket, "version"])
    })?;
    Ok(Docker(job))
}

/// A mount namespace with private versions of system directories, so that firewall tools cannot
/// modify the real ones. An agent started through it finds those tools first. It is removed when
/// dropped.
pub(crate) struct Machine {
    holder: Job,
    programs: PathBuf,
}

impl Machine {
    /// Replaces each directory with a copy or an empty directory.
    pub(crate) fn start(
        host: &Host,
        directories: &[(&str, bool)],
        programs: &[&str],
    ) -> Result<Self> {
        let home = host.home().join("machine");
        fs::create_dir_all(&home)?;
        let mut script = String::from("set -e\n");
        for (n, (directory, copied)) in directories.iter().enumerate() {
            let copy = home.join(n.to_string());
            let copy = copy.display();
            let mount = if *copied {
                format!("cp -a {directory} {copy}; mount --bind {copy} {directory}\n")
            } else {
                format!("if [ -d {directory} ]; then mount -t tmpfs none {directory}; fi\n")
            };
            script += &mount;
        }
        script += "echo ready\nexec sleep 600\n";
        let mut command = host.command("unshare");
        command.args(["--mount", "--propagation", "private", "sh", "-c", &script]);
        let mut holder = host.spawn_command(command)?;
        holder.expect_output("ready", TIMEOUT)?;
        let machine = Self { holder, programs: home.join("bin") };
        fs::create_dir_all(&machine.programs)?;
        for program in programs {
            let file = machine.programs.join(program);
            let pid = machine.holder.pid();
            let real = host.exec(&["sh", "-c", &format!("command -v {program}")])?;
            let real = real.trim();
            let script =
                format!("#!/bin/sh\nexec nsenter --mount=/proc/{pid}/ns/mnt -- {real} \"$@\"\n");
            fs::write(&file, script)?;
            fs::set_permissions(&file, fs::Permissions::from_mode(0o755))?;
        }
        Ok(machine)
    }

    /// A machine with its own settings for ufw.
    pub(crate) fn with_ufw(host: &Host) -> Result<Self> {
        let directories =
            [("/etc/ufw", true), ("/etc/default", true), ("/var/lib/ufw", false), ("/run", false)];
        Self::start(host, &directories, &["ufw"])
    }

    /// Runs one of the tools and returns its output.
    pub(crate) fn run(&self, host: &Host, program: &str, args: &[&str]) -> Result<String> {
        let program = self.programs.join(program);
        host.exec(&[&[&*program.to_string_lossy()], args].concat())
    }

    /// Starts an agent that uses these tools. It is killed when dropped.
    pub(crate) fn agent(&self, host: &Host) -> Result<Job> {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = host.agent_command(&[])?;
        command.env("PATH", format!("{}:{path}", self.programs.display()));
        let mut agent = host.spawn_command(command)?;
        eventually("the agent answers", TIMEOUT, || {
            ensure!(agent.is_running()?, "it ended: {}", agent.stderr());
            host.json(&["status"])
        })?;
        Ok(agent)
    }
}

/// firewalld with a private D-Bus.
pub(crate) struct Firewalld {
    // Fields drop in order: the daemon must stop before its bus.
    _daemon: Job,
    _bus: Job,
    machine: Machine,
}

impl Firewalld {
    /// Starts firewalld with the distribution's settings.
    pub(crate) fn start(host: &Host) -> Result<Self> {
        let programs = ["firewall-cmd", "firewalld", "dbus-daemon"];
        let directories = [("/etc/firewalld", true), ("/run", false), ("/var/log", false)];
        let machine = Machine::start(host, &directories, &programs)?;
        let begin = |program: &str, args: &[&str]| {
            let mut command = host.command(machine.programs.join(program));
            command.args(args);
            host.spawn_command(command)
        };
        let root = format!("/proc/{}/root", machine.holder.pid());
        fs::create_dir_all(format!("{root}/run/dbus"))?;
        let socket = "/run/dbus/system_bus_socket";
        let address = format!("--address=unix:path={socket}");
        let bus = begin("dbus-daemon", &["--system", "--nofork", "--nopidfile", &address])?;
        eventually("the bus is there", TIMEOUT, || {
            ensure!(fs::exists(format!("{root}{socket}"))?, "no socket");
            Ok(())
        })?;
        let daemon = begin("firewalld", &["--nofork", "--nopid"])?;
        let started = Self { _daemon: daemon, _bus: bus, machine };
        eventually("firewalld answers", TIMEOUT, || {
            started.machine.run(host, "firewall-cmd", &["--state"])
        })?;
        Ok(started)
    }

    /// The mount namespace of firewalld's tools.
    pub(crate) fn machine(&self) -> &Machine {
        &self.machine
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);
