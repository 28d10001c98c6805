//! A host on which overlayd is installed or upgraded, and the scripts that run there as root.

use std::io;
use std::time::Duration;

use api::error::{Failure, escape_untrusted};
use api::types::Status;
use tokio::io::AsyncRead;

use super::version::Version;
use crate::host::operation::HostOperation;
use crate::host::shell::{Shell, failed, within};
use crate::supervisor::with_progress;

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
        shell.query(&as_root(HostOperation::Probe)).await.map_err(cannot)?;

        let hint = "a host needs systemd, nftables, iproute2, util-linux, awk, gzip and tar";
        let cannot = failed(format!("cannot install overlayd on {name}"), hint);
        let facts = shell.query(&as_root(HostOperation::InspectMachine)).await.map_err(&cannot)?;
        let [cpu, format, data, version] = facts.lines().collect::<Vec<_>>()[..] else {
            return Err(cannot(io::Error::other(format!(
                "unexpected output: {}",
                escape_untrusted(&facts)
            ))));
        };
        Ok(Self {
            name: name.to_owned(),
            shell,
            cpu: escape_untrusted(cpu),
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
        serde_json::from_str(&self.query(HostOperation::ReadStatus).await?).map_err(|error| {
            io::Error::other(escape_untrusted(&format!("invalid status: {error}")))
        })
    }

    /// Runs a short script as root.
    pub(super) async fn query(&self, operation: HostOperation) -> io::Result<String> {
        self.shell.query(&as_root(operation)).await
    }

    /// Runs a long script as root. `input` is opened again if the connection drops.
    pub(super) async fn change<R: AsyncRead + Unpin>(
        &self,
        operation: HostOperation,
        input: impl Fn() -> io::Result<R>,
    ) -> io::Result<()> {
        let operation = as_root(operation);
        let run = self.shell.repeat(async || {
            let process = self.shell.spawn(&operation).await?;
            within(CHANGE_TIMEOUT, process.finish(input()?)).await
        });
        Box::pin(with_progress(|| format!("{operation} on {}", self.name), run)).await.map(drop)
    }
}

fn as_root(operation: HostOperation) -> HostOperation {
    HostOperation::AsRoot { operation: Box::new(operation) }
}
