//! Runs operations on a host, through a [`Transport`] that tests replace with a model.
//!
//! A long-running script exits when its standard input closes. It therefore does not outlive this
//! process, even after `kill -9`.
//!
//! A script whose connection drops is run again on a new one, so every script must be idempotent.

use std::cell::Cell;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::rc::Rc;
use std::time::Duration;

use api::error::{Failure, escape_untrusted};
use async_trait::async_trait;
use futures_util::future::LocalBoxFuture;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};

use super::greeting::{REFUSAL_HINT, is_refusal};
use super::limits::tail;
pub(crate) use super::limits::within;
use super::link::Link;
use super::operation::HostOperation;
use crate::supervisor::with_progress;

/// The limit of concurrent scripts. By default, sshd allows ten sessions on a connection.
const MAX_SESSIONS: usize = 6;
const MAX_OUTPUT_BYTES: u64 = 64 << 20;
const MAX_LINE_BYTES: u64 = 64 << 10;
/// How often a script is run when its connection keeps dropping.
pub(super) const MAX_ATTEMPTS: u32 = 5;
/// The exit status of `ssh` for its own errors.
pub(super) const SSH_FAILED: i32 = 255;
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long sshd may take to free the session of a script that has exited.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// The sending end of a pipe.
pub(crate) type Writer = Box<dyn AsyncWrite + Unpin>;
/// The receiving end of a pipe.
pub(crate) type Reader = Box<dyn AsyncRead + Unpin>;

/// Opens the connections to hosts.
#[async_trait(?Send)]
pub(crate) trait Dialer {
    /// Returns the transport to this host.
    fn local(&self) -> Box<dyn Transport>;

    /// Connects to `destination`, as `ssh` does with `flags`.
    async fn dial(&self, flags: &[OsString], destination: &str) -> io::Result<Box<dyn Transport>>;
}

/// A connection to one host. Everything that a command does on a host goes through it.
#[async_trait(?Send)]
pub(crate) trait Transport {
    /// Starts the script of an operation.
    async fn start(&self, operation: &HostOperation) -> io::Result<Process<'static>>;

    /// Runs a script on the standard streams of this process, which may be a terminal.
    async fn attach(
        &self,
        _operation: &HostOperation,
        _is_terminal: bool,
    ) -> io::Result<ExitStatus> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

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
        let (permits, limit) = (Semaphore::new(MAX_SESSIONS), Cell::new(MAX_SESSIONS));
        Self { link: Rc::new(link), sessions: Rc::new(Sessions { permits, limit }) }
    }

    /// Returns the real shell of this host.
    #[cfg(test)]
    pub(crate) fn local() -> Self {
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
            return Ok(Process { _session: Some(session), ..process });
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

/// A running script.
pub(crate) struct Process<'a> {
    pub(crate) input: Writer,
    pub(crate) output: BufReader<Reader>,
    errors: Reader,
    exit: LocalBoxFuture<'static, io::Result<ExitStatus>>,
    _session: Option<SemaphorePermit<'a>>,
}

impl Process<'_> {
    pub(crate) fn new(
        input: Writer,
        output: Reader,
        errors: Reader,
        exit: LocalBoxFuture<'static, io::Result<ExitStatus>>,
    ) -> Self {
        Self { input, output: BufReader::new(output), errors, exit, _session: None }
    }

    /// Reads a line of output, or `None` at the end. A very long line is split.
    pub(crate) async fn line(&mut self) -> io::Result<Option<String>> {
        let mut line = Vec::new();
        let length = (&mut self.output).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await?;
        let line = String::from_utf8_lossy(&line);
        Ok((length > 0).then(|| line.trim_end_matches(['\r', '\n']).to_owned()))
    }

    /// Sends `data`, waits for the script, and returns its remaining output. If the script fails,
    /// the error has the last lines of its standard error. Its kind is `Other`, unless the
    /// connection may have dropped.
    pub(crate) async fn finish(self, mut data: impl AsyncRead + Unpin) -> io::Result<String> {
        let Self { mut input, output, errors, exit, _session } = self;
        let write = async move {
            // A script that stops reading reports the reason itself.
            let _ = tokio::io::copy(&mut data, &mut input).await;
            io::Result::Ok(())
        };
        let ((), output, errors) = tokio::try_join!(write, read_bounded(output), tail(errors))?;
        check_exit(exit.await?, errors).map(|()| output)
    }

    /// Connects each script's output to the other's input, and waits for both. Returns the number of
    /// bytes that this one has sent, and passes it to `on_progress` whenever it grows.
    pub(crate) async fn connect(
        self,
        peer: Process<'_>,
        on_progress: impl Fn(u64),
    ) -> io::Result<u64> {
        let (bytes, _, own_errors, peer_errors) = tokio::join!(
            pump(self.output, peer.input, on_progress),
            pump(peer.output, self.input, drop),
            tail(self.errors),
            tail(peer.errors)
        );
        match (
            check_exit(self.exit.await?, own_errors?),
            check_exit(peer.exit.await?, peer_errors?),
        ) {
            // Either failure may have caused the other.
            (Err(own), Err(other)) => {
                let kind =
                    if own.kind() == io::ErrorKind::Other { other.kind() } else { own.kind() };
                Err(io::Error::new(kind, format!("{other}; the sender reports: {own}")))
            }
            (own, other) => own.and(other).map(|()| bytes),
        }
    }

    /// Waits for the script, and fails as [`Process::finish`] does.
    pub(crate) async fn wait(self) -> io::Result<()> {
        self.finish(tokio::io::empty()).await.map(drop)
    }
}

fn check_exit(status: ExitStatus, errors: String) -> io::Result<()> {
    let kind = match status.code() {
        Some(0) => return Ok(()),
        Some(SSH_FAILED) | None => io::ErrorKind::ConnectionAborted,
        Some(_) => io::ErrorKind::Other,
    };
    Err(io::Error::new(kind, if errors.is_empty() { status.to_string() } else { errors }))
}

/// Copies until either pipe closes, and then closes both. The scripts report a failure themselves.
async fn pump(mut from: BufReader<Reader>, mut to: Writer, on_progress: impl Fn(u64)) -> u64 {
    let mut buffer = vec![0; 256 << 10];
    let mut total = 0;
    while let Ok(length @ 1..) = from.read(&mut buffer).await
        && to.write_all(&buffer[..length]).await.is_ok()
    {
        total += length as u64;
        on_progress(total);
    }
    total
}

/// Returns a function that makes a script's error the cause of a failure.
pub(crate) fn failed(what: String, hint: &str) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let hint = if is_refusal(&error) { REFUSAL_HINT } else { hint };
        Failure::new(&what).because(&error).hint(hint)
    }
}

async fn read_bounded(output: BufReader<Reader>) -> io::Result<String> {
    let (mut output, mut bytes) = (output.take(MAX_OUTPUT_BYTES), Vec::new());
    output.read_to_end(&mut bytes).await?;
    if output.limit() == 0 {
        return Err(io::Error::other(format!("the output exceeds {} MiB", MAX_OUTPUT_BYTES >> 20)));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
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
