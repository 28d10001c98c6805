//! Runs operations on a host, through a [`Transport`] that tests replace with a model.
//!
//! A long-running script exits when its standard input closes. It therefore does not outlive this
//! process, even after `kill -9`.
//!
//! A script whose connection drops is run again on a new one, so every script must be idempotent.

use std::cell::Cell;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::rc::Rc;
use std::time::Duration;

use api::error::{Failure, escape_untrusted};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::greeting::{REFUSAL_HINT, is_refusal};
pub(crate) use super::limits::within;
use super::link::Link;
use super::operation::HostOperation;
use super::transport::{Process, RESPONSE_TIMEOUT, SSH_FAILED, Transport};
use crate::supervisor::with_progress;

/// The limit of concurrent scripts. By default, sshd allows ten sessions on a connection.
const MAX_SESSIONS: usize = 6;
/// How often a script is run when its connection keeps dropping.
pub(super) const MAX_ATTEMPTS: u32 = 5;
/// How long sshd may take to free the session of a script that has exited.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// A place where scripts run.
#[derive(Clone)]
pub(crate) struct Shell {
    pub(super) link: Rc<Link>,
    sessions: Rc<Sessions>,
}

struct Sessions {
    permits: Semaphore,
    /// The number of permits, which shrinks to what sshd's `MaxSessions` allows.
    limit: Cell<usize>,
}

impl Shell {
    /// Returns a shell of this host.
    pub(crate) fn new(transport: Box<dyn Transport>) -> Self {
        Self::over(Link::new("this host", transport, None))
    }

    pub(super) fn over(link: Link) -> Self {
        let permits = Semaphore::new(MAX_SESSIONS);
        let limit = Cell::new(MAX_SESSIONS);
        Self { link: Rc::new(link), sessions: Rc::new(Sessions { permits, limit }) }
    }

    /// Returns the real shell of this host.
    #[cfg(test)]
    pub(crate) fn local() -> Self {
        use super::transport::Dialer as _;

        Self::new(super::System.local())
    }

    /// Starts the script of an operation. The caller limits its duration, and can
    /// use [`Self::repeat`] in case the connection drops later.
    pub(crate) async fn spawn(&self, operation: &HostOperation) -> io::Result<Process<'_>> {
        self.repeat(async || self.open(operation).await).await
    }

    /// Runs a script on the standard streams of this process, and returns its exit code. It has no
    /// time limit, and is never repeated.
    pub(crate) async fn attach(
        &self,
        operation: &HostOperation,
        is_terminal: bool,
    ) -> io::Result<u8> {
        let status = self.link.transport().await?.attach(operation, is_terminal).await?;
        if status.code() == Some(SSH_FAILED) {
            // A script can exit with 255 too.
            let probe = self.run_once(&HostOperation::Probe, &[]).await;
            probe.map_err(|_| io::Error::other("the SSH connection was lost"))?;
        }
        Ok(status.code().unwrap_or(128 + status.signal().unwrap_or(0)) as u8)
    }

    /// As [`Self::query`], with an input.
    pub(crate) async fn run(&self, operation: &HostOperation, input: &[u8]) -> io::Result<String> {
        self.repeat(async || self.run_once(operation, input).await).await
    }

    /// Runs a script that only reads, and gives up if it hangs.
    pub(crate) async fn query(&self, operation: &HostOperation) -> io::Result<String> {
        self.repeat(async || self.run_once(operation, &[]).await).await
    }

    /// Runs `work`, and runs it again on a new connection if it fails because this one has dropped.
    pub(crate) async fn repeat<T>(
        &self,
        mut work: impl AsyncFnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let mut attempts = 1..MAX_ATTEMPTS;
        loop {
            let generation = self.link.generation();
            let error = match Box::pin(work()).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            // Unboxed, the large future of a reconnection would be a part of every caller's.
            if !Box::pin(self.link.recover(&error, generation)).await? || attempts.next().is_none()
            {
                return Err(error);
            }
        }
    }

    async fn run_once(&self, operation: &HostOperation, input: &[u8]) -> io::Result<String> {
        let run =
            async { within(RESPONSE_TIMEOUT, self.open(operation).await?.finish(input)).await };
        with_progress(|| self.describe(operation), run).await
    }

    /// Starts a script once a session is free.
    pub(super) async fn open(&self, operation: &HostOperation) -> io::Result<Process<'_>> {
        let Sessions { permits, limit } = &*self.sessions;
        loop {
            let session = permits.acquire().await.map_err(io::Error::other)?;
            let process = match limit.get() {
                1 => self.start(operation).await?,
                _ => match self.link.start(operation).await {
                    Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                        if limit.get() > 1 {
                            limit.set(limit.get() - 1);
                            session.forget();
                        }
                        continue;
                    }
                    result => result?,
                },
            };
            return Ok(process.with_session(session));
        }
    }

    /// Starts a script without waiting behind the others.
    pub(super) async fn start(&self, operation: &HostOperation) -> io::Result<Process<'static>> {
        let began = Instant::now();
        while began.elapsed() < SESSION_TIMEOUT {
            match self.link.start(operation).await {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
                result => return result,
            }
            sleep(Duration::from_millis(50)).await;
        }
        Err(io::Error::other("sshd refuses another session; set its MaxSessions to at least 2"))
    }

    /// The progress text of an operation, such as "creating db on h3".
    pub(crate) fn describe(&self, operation: &HostOperation) -> String {
        format!("{} on {}", escape_untrusted(&operation.to_string()), self.link.host)
    }
}

/// Returns a function that makes a script's error the cause of a failure.
pub(crate) fn failed(what: String, hint: &str) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let hint = if is_refusal(&error) { REFUSAL_HINT } else { hint };
        Failure::new(&what).because(&error).hint(hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::limits::MAX_ERROR_LINES;

    #[tokio::test]
    async fn script_that_ignores_its_input_fails_with_its_last_lines_escaped() {
        let script = r"seq 30000 >&2; printf 'full\033\n' >&2; exit 1";
        let result =
            Shell::local().run(&HostOperation::custom(script, &[]), &vec![0; 1 << 20]).await;
        let error = result.expect_err("the script fails").to_string();
        assert!(error.ends_with("30000\nfull\\u{1b}"), "{error}");
        assert_eq!(error.lines().count(), MAX_ERROR_LINES);
    }
}
