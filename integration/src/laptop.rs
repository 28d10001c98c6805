//! A machine outside the cluster, whose unprivileged user operates it over SSH.

use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::compose::fetch_compose;
use crate::eventually::eventually;
use crate::host::Host;
use crate::lab::Lab;
use crate::namespace::Namespace;
use crate::private_root::{Pids, PrivateRoot};
use crate::process::{Finished, Job, output};
use crate::reaper::processes_in;
use crate::release::client_binary;
use crate::ssh::{host_key, lab_key, laptop_key};

/// The name of the laptop's directory, namespace and link on the fabric.
pub(crate) const NAME: &str = "laptop";

/// A lab's laptop. It has the client-only build as `overlayd`, `ssh` and Compose, and no Docker
/// daemon. It sees none of the hosts' files, and the fabric drops all its packets except those for
/// the SSH port of host 1.
///
/// Its user's key logs in to every [`crate::Sshd`] and [`crate::BareHost`], and `known_hosts` has
/// their keys.
#[derive(Debug)]
pub struct Laptop<'a> {
    lab: &'a Lab,
    namespace: Namespace,
    root: PrivateRoot,
}

impl<'a> Laptop<'a> {
    /// Creates the laptop.
    ///
    /// # Errors
    /// The client is not built, or the lab already has a laptop.
    pub fn new(lab: &'a Lab) -> Result<Self> {
        fetch_compose(lab)?;
        let namespace = connect(lab)?;
        let root = PrivateRoot::new(lab, NAME, &namespace, Pids::Shared)?;
        root.install(&client_binary()?, "/usr/local/bin/overlayd")?;
        let ssh = root.home().join(".ssh");
        fs::create_dir(&ssh)?;
        fs::copy(laptop_key(lab)?, ssh.join("id_ed25519"))?;
        fs::write(ssh.join("known_hosts"), known_hosts(lab)?)?;
        root.sh(SET_UP, &[USER, UID, &root.home().to_string_lossy()])?;
        let laptop = Self { lab, namespace, root };
        laptop.allow(lab.host(1))?;
        Ok(laptop)
    }

    /// The user's home and working directory. It has the same path on this machine.
    pub fn home(&self) -> PathBuf {
        self.root.home()
    }

    /// The laptop's network namespace.
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// The user's key, as a line of `authorized_keys`.
    ///
    /// # Errors
    /// The key cannot be read.
    pub fn public_key(&self) -> Result<String> {
        Ok(fs::read_to_string(laptop_key(self.lab)?.with_extension("pub"))?)
    }

    /// Writes a file as the user, and creates its directory.
    ///
    /// # Errors
    /// The write fails.
    pub fn write(&self, path: &str, text: &str) -> Result<()> {
        let script = r#"umask 022; mkdir -p "$(dirname "$0")"; printf %s "$1" >"$0""#;
        output(self.command("sh").args(["-ec", script, path, text])).map(drop)
    }

    /// Builds a command of the user. `OVERLAYD_HOST` names root on host 1.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.root.command("setpriv");
        command.args(["--reuid", UID, "--regid", UID, "--clear-groups"]);
        // A test run in the background of a shell inherits an ignored SIGINT.
        command.args(["env", "--default-signal", "-C"]);
        command.arg(self.home()).arg(program).env("HOME", self.home()).env("USER", USER);
        command.env("OVERLAYD_HOST", format!("ssh://root@{}", self.lab.host(1).address()));
        command
    }

    /// Starts a command from [`Laptop::command`] in the background.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn spawn_command(&self, command: Command) -> Result<Job> {
        self.root.spawn(command)
    }

    /// Starts `overlayd` in the background.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn spawn(&self, args: &[&str]) -> Result<Job> {
        let mut command = self.command("overlayd");
        command.args(args);
        self.spawn_command(command)
    }

    /// Runs `overlayd`, and waits for it to exit.
    ///
    /// # Errors
    /// The command times out. A non-zero exit code is not an error.
    pub fn overlayd(&self, args: &[&str]) -> Result<Finished> {
        self.spawn(args)?.wait(COMMAND_TIMEOUT)
    }

    /// Runs a script as the user, with `sh -e`.
    ///
    /// # Errors
    /// As [`Laptop::overlayd`].
    pub fn sh(&self, script: &str) -> Result<Finished> {
        let mut command = self.command("sh");
        command.args(["-ec", script]);
        self.spawn_command(command)?.wait(COMMAND_TIMEOUT)
    }

    /// Starts a Docker daemon for the user, with the test image.
    ///
    /// # Errors
    /// The daemon does not start.
    pub fn start_docker(&mut self) -> Result<()> {
        self.root.start_docker(self.lab.host(1), &["--group", USER])
    }

    /// Lets the laptop reach the SSH port of `host` directly.
    ///
    /// # Errors
    /// `nft` fails.
    pub fn allow(&self, host: &Host) -> Result<()> {
        self.nft(&format!("add element ip laptop reachable {{ {} }}", host.address()))
    }

    /// Drops all packets from and to the laptop. Neither end of a connection is notified.
    ///
    /// # Errors
    /// `nft` fails.
    pub fn disconnect(&self) -> Result<()> {
        self.nft(
            "add rule ip laptop outage iifname laptop drop; \
             add rule ip laptop outage oifname laptop drop",
        )
    }

    /// Reverts [`Laptop::disconnect`].
    ///
    /// # Errors
    /// `nft` fails.
    pub fn reconnect(&self) -> Result<()> {
        self.nft("flush chain ip laptop outage")
    }

    /// Waits until the user has no process, no socket file and no temporary file.
    ///
    /// # Errors
    /// The wait times out. The error lists the leftovers.
    pub fn has_no_leftovers(&self) -> Result<()> {
        eventually("the laptop has no leftovers", EXIT_TIMEOUT, || {
            let pids = processes_in(&self.namespace.inode().into_iter().collect());
            let processes: Vec<_> = pids.into_iter().filter_map(command_line_of_user).collect();
            let files = self.root.sh(FIND_FILES, &[UID, &self.home().to_string_lossy()])?;
            ensure!(processes.is_empty() && files.is_empty(), "{processes:#?}\n{files}");
            Ok(())
        })
    }

    fn nft(&self, script: &str) -> Result<()> {
        self.lab.fabric().exec(&["nft", script]).map(drop)
    }
}

/// Creates the laptop's namespace, behind a firewall on the fabric.
fn connect(lab: &Lab) -> Result<Namespace> {
    let (namespace, fabric) = (lab.namespace(NAME)?, lab.fabric());
    let peer = lab.owner().namespace(NAME);
    fabric.ip(&["link", "add", NAME, "type", "veth", "peer", "name", "eth0", "netns", &peer])?;
    for (side, link, address) in [(fabric, NAME, GATEWAY), (&namespace, "eth0", ADDRESS)] {
        side.ip(&["addr", "add", &format!("{address}/30"), "dev", link])?;
        side.ip(&["link", "set", link, "addrgenmode", "none"])?;
        side.ip(&["link", "set", link, "up"])?;
    }
    namespace.ip(&["route", "add", "default", "via", GATEWAY])?;
    fabric.exec(&["nft", FIREWALL])?;
    Ok(namespace)
}

fn known_hosts(lab: &Lab) -> Result<String> {
    let line = |pattern: &str, key: PathBuf| {
        Ok(format!("{pattern} {}", fs::read_to_string(key.with_extension("pub"))?))
    };
    let bare_hosts = lab.hosts().iter().map(|host| line(&host.address(), host_key(lab, host)?));
    bare_hosts.chain([line("*", lab_key(lab)?)]).collect()
}

/// The command line of a process, if it is the user's.
fn command_line_of_user(pid: u32) -> Option<String> {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
    read("status")?.find(&format!("\nUid:\t{UID}\t"))?;
    Some(read("cmdline")?.replace('\0', " "))
}

const USER: &str = "ovt-user";
const UID: &str = "60900";
const GATEWAY: &str = "203.0.113.249";
const ADDRESS: &str = "203.0.113.250";

const FIREWALL: &str = "add table ip laptop; \
    add set ip laptop reachable { type ipv4_addr; }; \
    add chain ip laptop outage { type filter hook forward priority 0; }; \
    add chain ip laptop firewall { type filter hook prerouting priority 0; }; \
    add rule ip laptop firewall ip daddr @reachable tcp dport 22 accept; \
    add rule ip laptop firewall iifname laptop drop";

/// Takes the user's name, ID and home. The default key exchange of `ssh` takes many times as much
/// processor time.
const SET_UP: &str = r#"
echo "$1:*:$2:$2::$3:/bin/sh" >>/etc/passwd
echo "$1:*:$2:" >>/etc/group
chown -R "$2:$2" "$3"
mkdir /etc/ssh
echo 'KexAlgorithms curve25519-sha256' >/etc/ssh/ssh_config
"#;

/// Takes the user's ID and home.
const FIND_FILES: &str = r#"
find /tmp /var/tmp /dev/shm -path "$2" -prune -o -uid "$1" -print
find "$2" -type s
"#;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
