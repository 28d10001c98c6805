//! A disposable overlay of this machine's root filesystem, in which a test can add users and
//! install programs at their standard paths.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::docker::make_root;
use crate::features::docker_programs;
use crate::host::Host;
use crate::lab::Lab;
use crate::namespace::Namespace;
use crate::owner::{MARK, Owner};
use crate::process::{Job, output};
use crate::{compose, fabric};

/// The PID namespace of a root's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pids {
    /// The machine's, so that a test can signal a command.
    Shared,
    /// A new one, so that all processes exit with the root, even those of containers.
    Private,
}

/// Mount and UTS namespaces with Docker's client and Compose. Their writes are kept in memory,
/// except those to `/dev`, `/sys` and [`PrivateRoot::home`].
#[derive(Debug)]
pub(crate) struct PrivateRoot {
    /// The process that keeps the namespaces alive.
    holder: Job,
    pids: Pids,
    owner: Owner,
    /// Has the subdirectories `home` and `jobs`.
    directory: PathBuf,
    dockerd: Option<Job>,
}

impl PrivateRoot {
    /// Creates the root of the host `name`. Of the lab's files, it sees only `NAME/home`.
    pub(crate) fn new(lab: &Lab, name: &str, network: &Namespace, pids: Pids) -> Result<Self> {
        let (owner, directory) = (lab.owner(), lab.directory().join(name));
        for part in ["root", "home", "jobs"] {
            fs::create_dir_all(directory.join(part))?;
        }
        let mut command = network.command("unshare");
        command.env("PATH", PATH).args(["--mount", "--propagation", "private", "--uts"]);
        if pids == Pids::Private {
            command.args(["--pid", "--fork", "--kill-child"]);
        }
        command.args(["sh", "-c", include_str!("programs/private-root.sh"), "sh"]);
        command.arg(directory.join("root")).arg(name).arg(directory.join("home"));
        command.arg(fabric::ROUTER).arg(fs::read_link("/proc/self/ns/mnt")?);
        let mut holder = Job::start(command, &directory.join("jobs"))?;
        holder.until("a private root", TIMEOUT, |log| log.find("the root is ready"))?;

        let root = Self { holder, pids, owner, directory, dockerd: None };
        root.install(&compose::plugin()?, "/usr/local/lib/docker/cli-plugins/docker-compose")?;
        if let Some(programs) = docker_programs() {
            root.copy_tree(&programs, "/usr/local/bin")?;
        }
        Ok(root)
    }

    /// The directory that has the same path inside and outside.
    pub(crate) fn home(&self) -> PathBuf {
        self.directory.join("home")
    }

    /// Builds a command that runs inside as root, without this process's environment.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let holder = self.holder.pid();
        let mut command = Command::new("nsenter");
        command.env_clear().env("PATH", PATH).env("HOME", "/root").env("GOGC", GOGC);
        command.env(MARK, self.owner.to_string());
        command.args([&format!("--target={holder}"), "--mount", "--uts", "--net"]);
        if self.pids == Pids::Private {
            command.arg(format!("--pid=/proc/{holder}/ns/pid_for_children"));
        }
        command.arg("--").arg(program);
        command
    }

    pub(crate) fn spawn(&self, command: Command) -> Result<Job> {
        Job::start(command, &self.directory.join("jobs"))
    }

    /// Runs a script inside as root, and returns its stdout.
    pub(crate) fn sh(&self, script: &str, arguments: &[&str]) -> Result<String> {
        let script = format!("umask 022\n{script}");
        output(self.command("sh").args(["-ec", &script, "sh"]).args(arguments))
    }

    /// Copies a program in. Every user can run the copy, wherever the original is.
    pub(crate) fn install(&self, program: &Path, path: &str) -> Result<()> {
        self.feed(program, &["install", "-D", "/dev/stdin", path])
    }

    /// Copies the content of a directory in.
    pub(crate) fn copy_tree(&self, directory: &Path, path: &str) -> Result<()> {
        let unpack = r#"install -d "$0" && tar --no-overwrite-dir -xC "$0""#;
        self.feed(&self.archive(directory)?, &["sh", "-c", unpack, path])
    }

    /// Starts a Docker daemon, and gives it the test image of `host`.
    pub(crate) fn start_docker(&mut self, host: &Host, flags: &[&str]) -> Result<()> {
        let mut command = self.command("dockerd");
        command.args(["--data-root", "/usr/local/docker", "--storage-driver", "vfs"]);
        command.args(["--exec-opt", "native.cgroupdriver=cgroupfs"]).args(flags);
        let mut dockerd = self.spawn(command)?;
        let image = self.directory.join("image");
        make_root(host, &image)?;
        dockerd.until("a listening dockerd", TIMEOUT, |log| log.find("API listen on"))?;
        self.dockerd = Some(dockerd);
        self.feed(&self.archive(&image)?, &["docker", "import", "-", "image"])
    }

    fn archive(&self, directory: &Path) -> Result<PathBuf> {
        let archive = self.directory.join("archive.tar");
        output(Command::new("tar").arg("-cf").arg(&archive).arg("-C").arg(directory).arg("."))?;
        Ok(archive)
    }

    /// Runs a command inside, with a file of the machine as its standard input.
    fn feed(&self, file: &Path, words: &[&str]) -> Result<()> {
        let input = File::open(file).with_context(|| format!("cannot read {}", file.display()))?;
        let done = self.command(words[0]).args(&words[1..]).stdin(input).output()?;
        ensure!(done.status.success(), "{words:?}: {}", String::from_utf8_lossy(&done.stderr));
        Ok(())
    }
}

impl Drop for PrivateRoot {
    /// Removes the containers, whose cgroups would outlive the namespaces.
    fn drop(&mut self) {
        if self.dockerd.is_some() {
            // This fails if the test has broken Docker.
            let _ = self.sh("timeout 60 sh -c 'docker ps -aq | xargs -r docker rm --force'", &[]);
        }
    }
}

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Keeps Docker's programs from collecting garbage while they initialise.
pub(crate) const GOGC: &str = "400";
const TIMEOUT: Duration = Duration::from_secs(60);
