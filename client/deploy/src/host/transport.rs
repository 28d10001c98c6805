//! The interface to a host: a connection, and the scripts that run over it.

use std::ffi::OsString;
use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::LocalBoxFuture;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::sync::SemaphorePermit;

use super::limits::tail;
use super::operation::HostOperation;

const MAX_OUTPUT_BYTES: u64 = 64 << 20;

const MAX_LINE_BYTES: u64 = 64 << 10;

/// The exit status of `ssh` for its own errors.
pub(super) const SSH_FAILED: i32 = 255;

pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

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

/// A running script.
pub(crate) struct Process<'a> {
    pub(crate) input: Writer,
    pub(crate) output: BufReader<Reader>,
    errors: Reader,
    exit: LocalBoxFuture<'static, io::Result<ExitStatus>>,
    _session: Option<SemaphorePermit<'a>>,
}

impl<'a> Process<'a> {
    pub(crate) fn new(
        input: Writer,
        output: Reader,
        errors: Reader,
        exit: LocalBoxFuture<'static, io::Result<ExitStatus>>,
    ) -> Self {
        Self { input, output: BufReader::new(output), errors, exit, _session: None }
    }

    /// Holds `session` for as long as the script runs.
    pub(super) fn with_session(self, session: SemaphorePermit<'a>) -> Self {
        Self { _session: Some(session), ..self }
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

async fn read_bounded(output: BufReader<Reader>) -> io::Result<String> {
    let mut output = output.take(MAX_OUTPUT_BYTES);
    let mut bytes = Vec::new();
    output.read_to_end(&mut bytes).await?;
    if output.limit() == 0 {
        return Err(io::Error::other(format!("the output exceeds {} MiB", MAX_OUTPUT_BYTES >> 20)));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
