//! Runs a one-off container beside a guard script, which removes it when the command ends or dies.

use std::io;
use std::time::Duration;

use api::error::Failure;
use futures_util::future::join;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

use super::Host;
use super::operation::HostOperation;
use super::script::strings;
use super::shell::{Shell, within};
use super::transport::{Process, RESPONSE_TIMEOUT};
use crate::model::Service;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// What a one-off container is created from.
pub(crate) struct OneOffSpec<'a> {
    /// The Compose file, on one line.
    pub(crate) file: String,
    /// The directory of its copied files.
    pub(crate) files: &'a str,
    /// The base directory of relative mounts.
    pub(crate) base: &'a str,
    /// The random end of its name.
    pub(crate) tag: &'a str,
}

/// A container that is ready to be created.
pub(crate) struct OneOff {
    shell: Shell,
    guard: Process<'static>,
    run: HostOperation,
    is_terminal: bool,
    /// Whether the project stays locked until the container is gone.
    pub(crate) keeps_locks: bool,
}

impl Host {
    /// Stops the project's one-off containers, which would keep its networks in use.
    pub(crate) async fn stop_one_offs(&self) -> Result<(), Failure> {
        let stop = HostOperation::StopOneOffs { project: self.project.clone() };
        self.change(&stop, &[]).await.map_err(self.cannot("stop one-off containers"))
    }

    /// An empty `command` selects that of the service.
    pub(crate) async fn prepare_one_off(
        &self,
        service: &Service,
        spec: OneOffSpec<'_>,
        command: &[String],
        is_terminal: bool,
    ) -> io::Result<OneOff> {
        let name = format!("{}-{}-run-{}", self.project, service.key, spec.tag);
        let guard = HostOperation::GuardOneOff {
            directory: spec.files.to_owned(),
            name: name.clone(),
            base: spec.base.to_owned(),
            networks: strings(&service.overlay_networks),
        };
        let mut guard = self.shell.start(&guard).await?;
        let file = spec.file + "\n";
        // A script that stops reading reports the reason itself.
        let _ = within(RESPONSE_TIMEOUT, guard.input.write_all(file.as_bytes())).await;
        if within(RESPONSE_TIMEOUT, guard.line()).await?.is_none() {
            guard.wait().await?;
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if let Err(error) = self.shell.query(&HostOperation::Probe).await {
            return Err(io::Error::other(format!("{error}; `service run` needs 4 SSH sessions")));
        }
        let mut arguments = strings((!is_terminal).then_some("-T"));
        arguments.extend(strings(["--name", &name, "--", &service.key]));
        arguments.extend_from_slice(command);
        let run = HostOperation::RunOneOff {
            compose: self.compose_for(service),
            project: self.project.clone(),
            base: spec.base.to_owned(),
            directory: spec.files.to_owned(),
            arguments,
        };
        Ok(OneOff { shell: self.shell.clone(), guard, run, is_terminal, keeps_locks: false })
    }
}

impl OneOff {
    /// Runs the container once, and returns its exit code. `locks` is dropped when it has started,
    /// unless it [keeps them](Self::keeps_locks).
    pub(crate) async fn run<T>(mut self, locks: T) -> io::Result<u8> {
        let mut locks = Some(locks);
        let unlock = async {
            let _ = self.guard.output.read_u8().await;
            locks.take_if(|_| !self.keeps_locks);
        };
        let heartbeats = async {
            while self.guard.input.write_all(b"\n").await.is_ok() {
                sleep(HEARTBEAT_INTERVAL).await;
            }
            std::future::pending().await
        };
        // cancel-safe: the guard needs only the end of its input after the exit
        let code = tokio::select! {
            code = self.shell.attach(&self.run, self.is_terminal) => code,
            ((), never) = join(unlock, heartbeats) => never,
        };
        // The guard finishes even if its connection is lost.
        let _ = within(RESPONSE_TIMEOUT, self.guard.wait()).await;
        code
    }
}
