//! A host on which overlayd is installed or upgraded, and the scripts that run there as root.

use std::io;
use std::time::Duration;

use api::error::{Failure, told};
use api::types::Status;
use tokio::io::AsyncRead;

use super::version::Version;
use crate::host::shell::{Shell, failed, within};
use crate::supervisor::waiting_for;

/// Runs the script `$1` as root.
const AS_ROOT: &str = r#"
script=$1; shift
[ "$(id -u)" != 0 ] || exec sh -c "$script" sh "$@"
exec sudo -n sh -c "$script" sh "$@""#;

/// Precedes every script. The plugin's link finds an installation with any prefix.
///
/// `change` runs a command to its end even if the connection drops, and holds the lock meanwhile.
pub(super) const PRELUDE: &str = r#"
unset OVERLAYD_HOST OVERLAYD_TOKEN OVERLAYD_TOKEN_FILE
PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin
if installed=$(readlink /usr/lib/netavark/overlayd-netavark); then PATH=$PATH:${installed%/*}; fi
lock=/run/overlayd-provision.lock
fail() { printf '%s\n' "$1" >&2; exit 1; }
change() { (umask 077; : >>$lock) && log=$(flock -o $lock "$@" 2>&1) || fail "$log"; }"#;

/// Prints the CPU, the owner of the files, whether an agent has left data, and the version of the
/// installed binary. It first waits for a change that an interrupted run has started.
const INSPECT: &str = r#"
for program in awk flock gzip ip nft sha256sum tar timeout; do
    command -v $program >/dev/null || fail "$program is not installed"
done
[ -d /run/systemd/system ] || fail "the host does not run systemd"
[ ! -e $lock ] || flock $lock true
uname -m
case $(dpkg-query --show -f '${Status}' overlayd 2>/dev/null) in
'' | *not-installed | *config-files) rpm --query overlayd >/dev/null 2>&1 && echo rpm || echo tar ;;
*) echo deb ;;
esac
[ -n "$(ls -A /var/lib/overlayd 2>/dev/null)" ] && echo data || echo empty
overlayd --version 2>/dev/null || echo"#;

const STATUS: &str = "overlayd status --local --json";

/// The limit for a script that changes the host, with the transfer of its input.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A connected host on which scripts can run as root.
pub(super) struct Machine {
    /// The host, as messages name it.
    pub(super) name: String,
    pub(super) shell: Shell,
    /// The output of `uname -m`.
    pub(super) cpu: String,
    pub(super) format: Format,
    /// Whether an agent has run here, so that the host may be a member of a cluster.
    pub(super) has_data: bool,
    /// The version of the installed binary. The agent may run another.
    pub(super) installed: Option<Version>,
}

/// The kind of file that a host installs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Deb,
    Rpm,
    /// No package manager owns overlayd's files.
    Tar,
}

impl Machine {
    /// Checks the host without changing it.
    pub(super) async fn inspect(name: &str, shell: Shell) -> Result<Self, Failure> {
        let hint = "log in as root, or as a user who may run `sudo` without a password";
        let cannot = failed(format!("cannot become root on {name}"), hint);
        shell.query(&[AS_ROOT], &[":"]).await.map_err(cannot)?;

        let hint = "a host needs systemd, nftables, iproute2, util-linux, awk, gzip and tar";
        let cannot = failed(format!("cannot install overlayd on {name}"), hint);
        let facts = shell.query(&[AS_ROOT], &[&with_prelude(INSPECT)]).await.map_err(&cannot)?;
        let [cpu, format, data, version] = facts.lines().collect::<Vec<_>>()[..] else {
            return Err(cannot(io::Error::other(format!("unexpected output: {}", told(&facts)))));
        };
        Ok(Self {
            name: name.to_owned(),
            shell,
            cpu: told(cpu),
            format: match format {
                "deb" => Format::Deb,
                "rpm" => Format::Rpm,
                _ => Format::Tar,
            },
            has_data: data == "data",
            installed: version.split(' ').nth(1).and_then(Version::parse),
        })
    }

    /// The status of the host's own agent. Its text is untrusted.
    pub(super) async fn status(&self) -> io::Result<Status> {
        serde_json::from_str(&self.query(STATUS, &[]).await?)
            .map_err(|error| io::Error::other(told(&format!("invalid status: {error}"))))
    }

    /// Runs a short script as root.
    pub(super) async fn query(
        &self,
        script: &'static str,
        arguments: &[&str],
    ) -> io::Result<String> {
        self.shell.query(&[AS_ROOT], &[&[&*with_prelude(script)], arguments].concat()).await
    }

    /// Runs a long script as root. `input` is opened again if the connection drops.
    pub(super) async fn change<R: AsyncRead + Unpin>(
        &self,
        what: &str,
        script: &'static str,
        arguments: &[&str],
        input: impl Fn() -> io::Result<R>,
    ) -> io::Result<()> {
        let script = with_prelude(script);
        let arguments = [&[&*script], arguments].concat();
        let run = self.shell.repeat(async || {
            let process = self.shell.spawn(&[AS_ROOT], &arguments).await?;
            within(CHANGE_TIMEOUT, process.finish(input()?)).await
        });
        Box::pin(waiting_for(|| format!("{what} on {}", self.name), run)).await.map(drop)
    }
}

fn with_prelude(script: &'static str) -> String {
    format!("{PRELUDE}\n{script}")
}
