//! A machine with systemd, and overlayd's package for it.

mod nic;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Finished, Host, Job, Lab, Laptop, Namespace, binary, compose_plugin, eventually, make_root,
    sshd_root,
};

pub(crate) use self::nic::Nic;

/// Makes the Debian package of the binary under test, and returns its path on the machine.
pub(crate) fn build(lab: &Lab) -> Result<String> {
    build_as(lab, "deb")
}

/// Like `build`, for any package format of `deploy/package.sh`.
pub(crate) fn build_as(lab: &Lab, format: &str) -> Result<String> {
    let name = package(lab, format, &share_binary(lab)?, &shared(lab))?;
    Ok(format!("/mnt/{name}"))
}

/// Packages `program` as a release in `directory`, and returns the first package's file name.
pub(crate) fn package(
    lab: &Lab,
    formats: &str,
    program: &Path,
    directory: &Path,
) -> Result<String> {
    let mut make = lab.command(repository().join("deploy/package.sh"));
    make.args(["--quick", "--formats", formats]).arg(program).arg(directory);
    let made = Job::start(make, &lab.directory())?.wait(TIMEOUT)?.ok()?;
    let name = Path::new(made.trim()).file_name().context("a path")?;
    Ok(name.to_string_lossy().into_owned())
}

/// Provides a stripped copy of the binary under test as the machine's `/mnt/overlayd`, and returns
/// its path outside the machine.
pub(crate) fn share_binary(lab: &Lab) -> Result<PathBuf> {
    fs::create_dir(shared(lab))?;
    let program = shared(lab).join("overlayd");
    let mut strip = lab.command("strip");
    strip.arg("-o").arg(&program).arg(binary()?);
    Job::start(strip, &lab.directory())?.wait(TIMEOUT)?.ok()?;
    Ok(program)
}

/// Boots a machine with Docker, Compose and sshd for each host. The laptop knows their host keys.
pub(crate) fn boot_all<'a>(lab: &'a Lab, laptop: &Laptop<'_>) -> Result<Vec<Machine<'a>>> {
    share(lab, &sshd_root()?, "sshd")?;
    share(lab, &compose_plugin()?, "docker-compose")?;
    let (mut machines, mut known_hosts) = (Vec::new(), Vec::new());
    for host in lab.hosts() {
        make_root(host, &shared(lab).join(host.name()))?;
        let machine = Machine::boot(lab, host)?;
        let (address, image) = (host.address(), format!("/mnt/{}", host.name()));
        let script = include_str!("machine/servers.sh");
        machine.run(&["sh", "-c", script, "sh", &address, &laptop.public_key()?, &image])?;
        known_hosts.push(format!("{address} {}", machine.run(&["cat", "/root/host_key.pub"])?));
        machines.push(machine);
    }
    laptop.write(".ssh/known_hosts", &known_hosts.concat())?;
    Ok(machines)
}

/// Copies a file or directory into the machines' `/mnt`.
pub(crate) fn share(lab: &Lab, source: &Path, name: &str) -> Result<()> {
    let mut copy = lab.command("cp");
    copy.arg("-RH").arg(source).arg(shared(lab).join(name));
    Job::start(copy, &lab.directory())?.wait(TIMEOUT)?.ok().map(drop)
}

/// A container that runs systemd with this machine's files, in a host's network namespace. It stops
/// when dropped.
///
/// `OVERLAYD_TEST_ROOT` names a root filesystem to use instead of this machine's. It is not
/// modified.
pub(crate) struct Machine<'a> {
    lab: &'a Lab,
    host: &'a Host,
    init: Option<Job>,
    pid: String,
}

impl<'a> Machine<'a> {
    pub(crate) fn boot(lab: &'a Lab, host: &'a Host) -> Result<Self> {
        Self::boot_in(lab, host, host.namespace())
    }

    /// Boots the host's machine in this network namespace. It has the files of its previous boot.
    pub(crate) fn boot_in(lab: &'a Lab, host: &'a Host, network: &Namespace) -> Result<Self> {
        let mut command = host.command("nsenter");
        command.arg(format!("--net={}", network.path().display())).arg("unshare");
        command.args(["--mount", "--uts", "--ipc", "sh", "-c", include_str!("machine/boot.sh")]);
        command.arg("sh").arg(disk(lab, host)?).arg(name(lab, host));
        command.arg(shared(lab)).arg(repository());
        command.arg(std::env::var_os("OVERLAYD_TEST_ROOT").unwrap_or_else(|| "/".into()));
        let mut init = host.spawn_command(command)?;
        let pid = init.until("a machine", TIMEOUT, |text| {
            text.split_once("machine ")?.1.split_once('\n').map(|(pid, _)| pid.to_owned())
        })?;
        let machine = Self { lab, host, init: Some(init), pid };
        eventually("systemd answers", TIMEOUT, || {
            machine.run(&["systemctl", "is-active", "basic.target"])
        })?;
        Ok(machine)
    }

    /// Stops all units in order, and waits until systemd exits. Dropping a machine instead is a
    /// power cut.
    pub(crate) fn shut_down(mut self) -> Result<()> {
        // The exit code is ignored, because the shutdown may kill the command.
        self.exec(&["systemctl", "start", "--no-block", "poweroff.target"])?;
        self.init.take().context("the machine is running")?.wait(TIMEOUT).map(drop)
    }

    pub(crate) fn spawn(&self, words: &[&str]) -> Result<Job> {
        let mut command = self.lab.command("nsenter");
        command.args(["--target", &self.pid, "--mount", "--pid", "--uts", "--ipc", "--cgroup"]);
        command.args(["--net", "--root", "--wd", "--"]).args(words);
        self.host.spawn_command(command)
    }

    pub(crate) fn exec(&self, words: &[&str]) -> Result<Finished> {
        self.spawn(words)?.wait(TIMEOUT)
    }

    /// Runs a command and returns its stdout.
    pub(crate) fn run(&self, words: &[&str]) -> Result<String> {
        self.exec(words)?.ok()
    }

    pub(crate) fn pid_of(&self, unit: &str) -> Result<String> {
        self.run(&["systemctl", "show", "--property", "MainPID", "--value", unit])
    }

    /// Lists the kernel objects that overlayd could have left behind.
    pub(crate) fn left(&self) -> Result<String> {
        let script =
            "ip -br link; ip rule; ip route; nft list tables; ls /run/overlayd; pgrep -al overlayd";
        self.exec(&["sh", "-c", script]).map(|done| done.stdout)
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        drop(self.init.take());
        // Remove the machine's cgroups, which is possible only after all its processes have exited.
        let script = "find $(awk '$3 == \"cgroup2\" { print $2 }' /proc/mounts) -maxdepth 1 -name \"$0\" \
            -exec find {} -depth -type d -delete ';'";
        let removed = eventually("the machine's cgroups go", TIMEOUT, || {
            let mut remove = self.lab.command("sh");
            remove.args(["-c", script, &name(self.lab, self.host)]);
            let done = Job::start(remove, &self.lab.directory())?.wait(TIMEOUT)?;
            ensure!(done.stderr.is_empty(), "{done}");
            Ok(())
        });
        if let Err(error) = removed {
            eprintln!("{error:#}");
        }
    }
}

/// The tmpfs of a host's machine. The files in its `up` directory override the root filesystem's.
pub(crate) fn disk(lab: &Lab, host: &Host) -> Result<PathBuf> {
    let disk = lab.directory().join(format!("machine-{}", host.name()));
    if !disk.exists() {
        fs::create_dir(&disk)?;
        host.exec(&["mount", "-t", "tmpfs", "ovt-disk", &disk.to_string_lossy()])?;
    }
    Ok(disk)
}

/// The machine's host name, which is also the name of its cgroup.
pub(crate) fn name(lab: &Lab, host: &Host) -> String {
    format!("{}-{}", lab.owner(), host.name())
}

pub(crate) fn shared(lab: &Lab) -> PathBuf {
    lab.directory().join("shared")
}

pub(crate) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Long enough to build or install a package.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
