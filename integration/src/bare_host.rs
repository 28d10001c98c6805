//! A host as `overlayd node add` finds it: with Docker, Compose and sshd, and without overlayd.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};

use crate::compose::fetch_compose;
use crate::features::sshd_root;
use crate::host::Host;
use crate::lab::Lab;
use crate::private_root::{GOGC, Pids, PrivateRoot};
use crate::process::Job;
use crate::ssh::{host_key, laptop_key};

/// A lab host with a disposable root filesystem and a stand-in for `systemctl`. The key of the
/// [`crate::Laptop`] logs in as any user, and no other key does. Dropping the host kills all its
/// processes.
///
/// Needs [`crate::Feature::Docker`] and [`crate::Feature::Ssh`].
#[derive(Debug)]
pub struct BareHost<'a> {
    /// The network namespace and address. Its methods do not reach an installed agent.
    pub host: &'a Host,
    root: PrivateRoot,
    _sshd: Job,
}

impl<'a> BareHost<'a> {
    /// Starts all hosts of the lab in parallel.
    ///
    /// # Errors
    /// As [`BareHost::start`].
    pub fn start_all(lab: &'a Lab) -> Result<Vec<Self>> {
        // The threads must not race to create these.
        fetch_compose(lab)?;
        laptop_key(lab)?;
        thread::scope(|scope| {
            let start = |host| scope.spawn(move || Self::start(lab, host));
            let starts: Vec<_> = lab.hosts().iter().map(start).collect();
            starts.into_iter().map(|start| start.join().map_err(|_| anyhow!("a panic"))?).collect()
        })
    }

    /// Starts Docker, with the test image, and sshd.
    ///
    /// # Errors
    /// A mount fails, or a server does not start.
    pub fn start(lab: &Lab, host: &'a Host) -> Result<Self> {
        fetch_compose(lab)?;
        let mut root = PrivateRoot::new(lab, host.name(), host.namespace(), Pids::Private)?;
        root.start_docker(host, &[])?;
        root.copy_tree(&sshd_root()?, "/usr/local/sshd")?;
        root.install(&host_key(lab, host)?, "/etc/ssh/host_key")?;
        let authorized = fs::read_to_string(laptop_key(lab)?.with_extension("pub"))?;
        let config = format!(
            "ListenAddress {}\nHostKey /etc/ssh/host_key\nAuthenticationMethods publickey\n\
             AuthorizedKeysFile /etc/ssh/authorized_keys\nSetEnv GOGC={GOGC}\n",
            host.address()
        );
        root.sh(SET_UP, &[&config, &authorized, include_str!("programs/systemctl.sh")])?;

        let mut command = root.command("sh");
        command.args(["-c", SERVE]);
        let mut sshd = root.spawn(command)?;
        sshd.until("a listening sshd", TIMEOUT, |log| log.find("Server listening"))?;
        Ok(Self { host, root, _sshd: sshd })
    }

    /// Runs a script as root with `sh -e`, and returns its stdout. `/dev`, `/sys` and the kernel
    /// are this machine's, so the script must not change them.
    ///
    /// # Errors
    /// The script fails.
    pub fn sh(&self, script: &str) -> Result<String> {
        self.root.sh(script, &[])
    }

    /// Copies a program of this machine to `path`.
    ///
    /// # Errors
    /// The copy fails.
    pub fn install(&self, program: &Path, path: &str) -> Result<()> {
        self.root.install(program, path)
    }

    /// Puts a shell script into `/usr/local/bin`.
    ///
    /// # Errors
    /// The write fails.
    pub fn add_program(&self, name: &str, script: &str) -> Result<()> {
        let write = r#"printf '#!/bin/sh\n%s\n' "$2" | install -D /dev/stdin "/usr/local/bin/$1""#;
        self.root.sh(write, &[name, script]).map(drop)
    }

    /// The host key's fingerprint, as `SHA256:…`.
    ///
    /// # Errors
    /// The key cannot be read.
    pub fn fingerprint(&self) -> Result<String> {
        let line = self.sh("ssh-keygen -lf /etc/ssh/host_key")?;
        Ok(line.split(' ').nth(1).context("no fingerprint")?.to_owned())
    }
}

impl Drop for BareHost<'_> {
    /// Saves the agent's log for the captures of a failed test.
    fn drop(&mut self) {
        if let Ok(log) = self.sh("cat /run/systemd/overlayd.log") {
            let _ = fs::write(self.host.jobs().join("overlayd.log"), log);
        }
    }
}

/// Takes sshd's configuration, the authorized key and the text of `systemctl`.
const SET_UP: &str = r#"
mkdir -p /run/sshd /run/systemd/system /etc/systemd/system
printf %s "$1" >/etc/ssh/sshd_config
printf %s "$2" >/etc/ssh/authorized_keys
printf %s "$3" | install /dev/stdin /usr/bin/systemctl
chmod 600 /etc/ssh/host_key
printf 'root:*:0:0::/root:/bin/sh\nsshd:*:65534:65534::/:\n' >/etc/passwd
echo 'root:*:::::::' >/etc/shadow
"#;

const SERVE: &str = "umask 022; LD_LIBRARY_PATH=$(echo /usr/local/sshd/usr/lib/*-linux-*) \
    exec /usr/local/sshd/usr/sbin/sshd -D -e";

const TIMEOUT: Duration = Duration::from_secs(30);
