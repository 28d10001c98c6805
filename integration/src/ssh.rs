//! OpenSSH's server and client on lab hosts, for `overlayd up`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use rustix::process::Signal;

use crate::features::sshd_root;
use crate::host::Host;
use crate::lab::Lab;
use crate::process::{Job, output};
use crate::release::binary;

/// A host's SSH server, which stops when it is dropped. Needs [`crate::Feature::Ssh`].
#[derive(Debug)]
pub struct Sshd<'a> {
    host: &'a Host,
    job: Job,
}

impl<'a> Sshd<'a> {
    /// Starts the server, and gives the host an `ssh` that logs in to the lab's servers as root.
    /// Neither reads this machine's SSH keys or settings. A login finds the host's `overlayd`.
    ///
    /// # Errors
    /// The server does not start.
    pub fn start(lab: &Lab, host: &'a Host) -> Result<Self> {
        let key = lab_key(lab)?;
        let directory = host.home().join("ssh");
        fs::create_dir(&directory)?;
        install_client(host, &directory, &key)?;
        let (socket, binary) = (host.run_dir().join("api.sock"), binary()?);
        let (socket, binary) = (socket.display(), binary.display());
        host.add_program("overlayd", &format!("OVERLAYD_SOCKET={socket} exec {binary} \"$@\""))?;

        let (key, home, programs) = (key.display(), host.home(), host.programs());
        let config = format!(
            "ListenAddress {}\nHostKey {key}\nAuthorizedKeysFile {key}.pub {}.pub\n\
             AuthenticationMethods publickey\nStrictModes no\nPidFile none\n\
             SetEnv PATH={}:/usr/bin:/bin\n",
            host.address(),
            laptop_key(lab)?.display(),
            programs.display()
        );
        fs::write(directory.join("sshd_config"), config)?;
        let users = format!("root:*:0:0::{}:/bin/sh\nsshd:*:65534:65534::/:\n", home.display());
        fs::write(directory.join("passwd"), users)?;
        fs::write(directory.join("shadow"), "root:*:::::::\n")?;

        let mut command = host.command("unshare");
        command.args(["--mount", "--propagation", "slave", "sh", "-ec", SERVE, "sh"]);
        command.arg(sshd_root()?).arg(directory).arg(host.run_dir());
        let mut job = host.spawn_command(command)?;
        job.until("a listening sshd", TIMEOUT, |log| log.find("Server listening"))?;
        Ok(Self { host, job })
    }

    /// Adds lines to the server's configuration. They apply to new connections.
    ///
    /// # Errors
    /// The server does not reload.
    pub fn configure(&mut self, lines: &str) -> Result<()> {
        let file = self.host.home().join("ssh/sshd_config");
        fs::write(&file, format!("{lines}\n{}", fs::read_to_string(&file)?))?;
        let starts = |log: &str| log.matches("Server listening").count();
        let before = starts(&self.job.stderr());
        self.job.signal(Signal::HUP)?;
        self.job.until("a reloaded sshd", TIMEOUT, |log| (starts(log) > before).then_some(()))
    }

    /// Kills the server's end of each connection. The commands that it started keep running.
    ///
    /// # Errors
    /// There is no connection.
    pub fn drop_connections(&self) -> Result<()> {
        let script = r#"kill -KILL $(grep -slx "PPid:.$0" /proc/[0-9]*/status | cut -d/ -f3)"#;
        self.host.exec(&["sh", "-c", script, &self.job.pid().to_string()]).map(drop)
    }

    /// The number of connections that have logged in so far.
    pub fn logins(&self) -> usize {
        self.job.stderr().matches("Accepted publickey").count()
    }
}

impl Drop for Sshd<'_> {
    /// Removes the host's deployment locks, which are outside the lab's directory.
    fn drop(&mut self) {
        let node = self.host.json(&["node", "inspect", self.host.name()]).unwrap_or_default();
        if let Some(id) = node["id"].as_str() {
            // This fails if nothing was deployed.
            let _ = self.host.exec(&["sh", "-c", r#"rmdir "/tmp/overlayd-$0"-*"#, id]);
        }
    }
}

/// The key of every [`Sshd`] of a lab, and of the clients on their hosts.
pub(crate) fn lab_key(lab: &Lab) -> Result<PathBuf> {
    key_named(lab, "ssh-key")
}

/// The host key of a [`crate::BareHost`].
pub(crate) fn host_key(lab: &Lab, host: &Host) -> Result<PathBuf> {
    key_named(lab, &format!("{}-key", host.name()))
}

/// The key of the laptop's user.
pub(crate) fn laptop_key(lab: &Lab) -> Result<PathBuf> {
    key_named(lab, "laptop-key")
}

/// The first call for a name generates the key.
fn key_named(lab: &Lab, name: &str) -> Result<PathBuf> {
    let key = lab.directory().join(name);
    if !key.exists() {
        output(lab.command("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&key))?;
    }
    Ok(key)
}

/// `ssh` ignores `HOME`, so a wrapper names its configuration file.
fn install_client(host: &Host, directory: &Path, key: &Path) -> Result<()> {
    let (config, known_hosts) = (directory.join("config"), directory.join("known_hosts"));
    fs::write(&known_hosts, format!("* {}", fs::read_to_string(key.with_extension("pub"))?))?;
    // The default key exchange takes many times as much processor time.
    let settings = format!(
        "IdentityFile {}\nIdentitiesOnly yes\nIdentityAgent none\nUserKnownHostsFile {}\n\
         GlobalKnownHostsFile none\nKexAlgorithms curve25519-sha256\n",
        key.display(),
        known_hosts.display()
    );
    fs::write(&config, settings)?;
    host.add_program("ssh", &format!("exec /usr/bin/ssh -F {} \"$@\"", config.display()))
}

/// Runs the server that is unpacked in `$1` with the files in `$2`. Private mounts provide the user
/// and the directory that its package would create, and make the host's home that of root.
/// The agent's run directory `$3` gets its standard path, where `-H` expects the socket.
const SERVE: &str = r#"
mount --no-mtab --bind "$2/passwd" /etc/passwd
mount --no-mtab --bind "$2/shadow" /etc/shadow
mount --no-mtab -t tmpfs tmpfs /run
mkdir -m 755 /run/sshd
ln -s "$3" /run/overlayd
LD_LIBRARY_PATH=$(echo "$1"/usr/lib/*-linux-*) exec "$1/usr/sbin/sshd" -D -e -f "$2/sshd_config"
"#;

const TIMEOUT: Duration = Duration::from_secs(30);
