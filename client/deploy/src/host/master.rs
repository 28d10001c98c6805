//! One login of the system's `ssh`, which sessions and tunnels share through its control socket.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::process::{ChildStdin, Command};

use super::limits::{tail, within};
use super::ssh_config;
use crate::model::random_hex;

/// The options of every `ssh`. Batch mode refuses unknown host keys. Workers are untrusted, so
/// nothing is forwarded to them.
const SSH_OPTIONS: [&str; 5] = [
    "BatchMode=yes",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "ForwardX11=no",
    "RemoteCommand=none",
];

const RATE_LIMIT_NOTE: &str = "\na firewall may limit logins: `ufw limit ssh` refuses the sixth \
    within 30 s; -H reuses a running ControlMaster that has `ServerAliveInterval 5`";
const IN_MEMORY: &str = "/dev/shm";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_KEEPALIVE_SECONDS: u32 = 15;
const BORROW: &str = include_str!("../../scripts/host/ssh_borrow.sh");
const MASTER: &str = include_str!("../../scripts/host/ssh_master.sh");

/// Whether the `ssh` of a jump host may ask questions with the user's `SSH_ASKPASS` program.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Askpass {
    Allowed,
    Never,
}

/// A master connection. It closes when this value is dropped, or this process dies.
#[derive(Debug)]
pub(super) struct Master {
    /// A private directory for sockets.
    pub(super) directory: PathBuf,
    /// The arguments of `ssh`, up to and including the destination.
    arguments: Vec<OsString>,
    is_borrowed: bool,
    _input: ChildStdin,
}

impl Master {
    /// Logs in to `destination`, as `ssh` does with `flags`. The error has the text of `ssh`.
    pub(super) async fn open(
        flags: &[OsString],
        destination: &str,
        askpass: Askpass,
    ) -> io::Result<Self> {
        Self::start(None, flags, destination, askpass).await
    }

    /// Uses the running master of the user's `ControlPath`, if there is one that responds.
    pub(super) async fn borrow(flags: &[OsString], destination: &str) -> Option<Self> {
        let socket = ssh_config::value(flags, destination, "controlpath").await?;
        let socket = std::fs::canonicalize(socket).ok()?;
        // Without keepalives, a command would wait for ever on a connection that was cut.
        let interval = ssh_config::value(flags, destination, "serveraliveinterval").await?;
        interval.parse().ok().filter(|seconds| (1..=MAX_KEEPALIVE_SECONDS).contains(seconds))?;
        let master = Self::start(Some(&socket), flags, destination, Askpass::Never).await.ok()?;
        let mut probe = master.session(":", false);
        let probed = within(PROBE_TIMEOUT, probe.stdin(Stdio::null()).kill_on_drop(true).output());
        probed.await.ok()?.status.success().then_some(master)
    }

    async fn start(
        borrowed: Option<&Path>,
        flags: &[OsString],
        destination: &str,
        askpass: Askpass,
    ) -> io::Result<Self> {
        // `$TMPDIR` can be too long for the path of a socket.
        let opened = Self::start_below("/tmp", borrowed, flags, destination, askpass).await;
        let is_full = opened.as_ref().is_err_and(|error| error.to_string().starts_with("mkdir: "));
        if is_full && Path::new(IN_MEMORY).is_dir() {
            return Self::start_below(IN_MEMORY, borrowed, flags, destination, askpass).await;
        }
        opened
    }

    async fn start_below(
        parent: &str,
        borrowed: Option<&Path>,
        flags: &[OsString],
        destination: &str,
        askpass: Askpass,
    ) -> io::Result<Self> {
        let directory = PathBuf::from(format!("{parent}/overlayd-ssh-{}", random_hex::<8>()?));
        let mut arguments = flags.to_vec();
        arguments.extend(SSH_OPTIONS.iter().flat_map(|option| ["-o", option]).map(OsString::from));
        arguments.extend(["-S".into(), directory.join("socket").into()]);
        arguments.extend(["--".into(), destination.into()]);

        let mut command = Command::new("sh");
        match borrowed {
            Some(socket) => command.args(["-c", BORROW, "sh"]).arg(&directory).arg(socket),
            None => command.args(["-c", MASTER, "sh"]).arg(&directory).args(&arguments),
        };
        command.process_group(0);
        // The `ssh` of a jump host does not inherit batch mode. Its prompt would stop it, since it
        // is not in the terminal's process group.
        if askpass == Askpass::Never || std::env::var_os("SSH_ASKPASS").is_none() {
            command.env("SSH_ASKPASS", "false").env("SSH_ASKPASS_REQUIRE", "force");
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let input = child.stdin.take().expect("the input is piped");
        if child.stdout.take().expect("the output is piped").read_u8().await.is_ok() {
            return Ok(Self {
                directory,
                arguments,
                is_borrowed: borrowed.is_some(),
                _input: input,
            });
        }
        let errors = tail(child.stderr.take().expect("the errors are piped")).await?;
        let errors = if errors.is_empty() { "ssh failed without a message".into() } else { errors };
        let note = if errors.ends_with("Connection refused") { RATE_LIMIT_NOTE } else { "" };
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, errors + note))
    }

    /// Whether `ssh` still runs. It exits within 20 s when the host stops responding.
    pub(super) async fn is_open(&self) -> bool {
        let control = UnixStream::connect(self.directory.join("socket")).await;
        control.err().is_none_or(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// The command that runs `line` in the host's login shell.
    pub(super) fn session(&self, line: &str, is_terminal: bool) -> Command {
        let mut command = Command::new("ssh");
        command.args(if is_terminal { &["-t", "-q", "-e", "none"][..] } else { &["-T"] });
        // Without its master, `ssh` would log in again for each script.
        command.args(["-o", "ControlMaster=no", "-o", "ProxyCommand=false"]).args(&self.arguments);
        command.arg(line);
        command
    }

    /// Adds a forwarding, as `ssh -L` takes it. The host is not asked until a client connects.
    pub(super) async fn forward(&self, specification: &str) -> io::Result<()> {
        if self.is_borrowed {
            let list = self.directory.join("forwardings");
            writeln!(File::options().append(true).create(true).open(list)?, "{specification}")?;
        }
        let mut command = Command::new("ssh");
        // The user's configuration could add forwardings, or clear this one.
        command.args(["-F", "/dev/null", "-S"]).arg(self.directory.join("socket"));
        command.args(["-O", "forward", "-L", specification, "master"]);
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
        if output.status.success() {
            Ok(())
        } else {
            Err(io::Error::other(tail(&output.stderr[..]).await?))
        }
    }

    /// The flags with which another `ssh` uses this connection as its jump host.
    pub(super) fn jump_flags(&self) -> Vec<OsString> {
        let proxy = format!(
            "ProxyCommand=ssh -F /dev/null -S {}/socket -o ProxyCommand=false -W '[%h]:%p' master",
            self.directory.display()
        );
        ["-o", &proxy, "-o", "ProxyUseFdpass=no"].map(OsString::from).into()
    }
}
