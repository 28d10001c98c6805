//! Runs shell scripts on a host, through a [`Transport`] that tests replace with a model.
//!
//! Scripts are constants. Names and paths are passed as arguments and secrets on standard input, so
//! no shell parses text from a Compose file.
//!
//! A long-running script exits when its standard input closes. It therefore does not outlive this
//! process, even after `kill -9`.

use std::ffi::OsString;
use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use api::error::{Failure, told};
use async_trait::async_trait;
use futures_util::future::LocalBoxFuture;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The limit of concurrent scripts. By default, sshd allows ten sessions on a connection.
const MAX_SESSIONS: usize = 6;
const MAX_OUTPUT_BYTES: u64 = 64 << 20;
const MAX_LINE_BYTES: u64 = 64 << 10;
const MAX_ERROR_BYTES: usize = 8 << 10;
const MAX_ERROR_LINES: usize = 8;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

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
    /// Starts the script that consists of the given parts.
    async fn start(
        &self,
        script: &[&'static str],
        arguments: &[&str],
    ) -> io::Result<Process<'static>>;
}

/// A place where scripts run.
pub(crate) struct Shell {
    transport: Box<dyn Transport>,
    sessions: Semaphore,
}

impl Shell {
    pub(crate) fn new(transport: Box<dyn Transport>) -> Self {
        Self { transport, sessions: Semaphore::new(MAX_SESSIONS) }
    }

    /// Returns the real shell of this host.
    #[cfg(test)]
    pub(crate) fn local() -> Self {
        Self::new(super::System.local())
    }

    /// Starts the script that consists of the given parts.
    pub(crate) async fn spawn(
        &self,
        script: &[&'static str],
        arguments: &[&str],
    ) -> io::Result<Process<'_>> {
        let session = self.sessions.acquire().await.ok();
        let process = with_timeout(self.transport.start(script, arguments)).await?;
        Ok(Process { _session: session, ..process })
    }

    /// Runs a script for as long as it takes, and returns its output.
    pub(crate) async fn run(
        &self,
        script: &[&'static str],
        arguments: &[&str],
        input: &[u8],
    ) -> io::Result<String> {
        self.spawn(script, arguments).await?.finish(input).await
    }

    /// Runs a script that only reads, and gives up if it hangs.
    pub(crate) async fn query(
        &self,
        script: &[&'static str],
        arguments: &[&str],
    ) -> io::Result<String> {
        with_timeout(self.spawn(script, arguments).await?.finish(tokio::io::empty())).await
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
    /// the error has the last lines of its standard error.
    pub(crate) async fn finish(self, mut data: impl AsyncRead + Unpin) -> io::Result<String> {
        let Self { mut input, output, errors, exit, _session } = self;
        let write = async move {
            // A script that stops reading reports the reason itself.
            let _ = tokio::io::copy(&mut data, &mut input).await;
            io::Result::Ok(())
        };
        let ((), output, errors) = tokio::try_join!(write, read_bounded(output), tail(errors))?;
        match exit.await? {
            status if status.success() => Ok(output),
            status if errors.is_empty() => Err(io::Error::other(status.to_string())),
            _ => Err(io::Error::other(errors)),
        }
    }

    /// Waits for the script, and fails as [`Process::finish`] does.
    pub(crate) async fn wait(self) -> io::Result<()> {
        self.finish(tokio::io::empty()).await.map(drop)
    }
}

/// Returns a function that makes a script's error the cause of a failure.
pub(crate) fn failed(what: String, hint: &str) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(&what).because(&error).hint(hint)
}

pub(super) async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::other(format!("no response in {} s", RESPONSE_TIMEOUT.as_secs()));
    tokio::time::timeout(RESPONSE_TIMEOUT, work).await.map_err(late)?
}

async fn read_bounded(output: BufReader<Reader>) -> io::Result<String> {
    let (mut output, mut bytes) = (output.take(MAX_OUTPUT_BYTES), Vec::new());
    output.read_to_end(&mut bytes).await?;
    if output.limit() == 0 {
        return Err(io::Error::other(format!("the output exceeds {} MiB", MAX_OUTPUT_BYTES >> 20)));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Reads a stream to its end, and returns its last lines in a form that is safe to print.
async fn tail(mut errors: Reader) -> io::Result<String> {
    let mut bytes = Vec::new();
    while errors.read_buf(&mut bytes).await? > 0 {
        bytes.drain(..bytes.len().saturating_sub(MAX_ERROR_BYTES));
    }
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.trim().lines().map(|line| told(line.trim())).collect();
    Ok(lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn script_that_ignores_its_input_fails_with_its_last_lines_escaped() {
        let script = r"seq 30000 >&2; printf 'full\033\n' >&2; exit 1";
        let result = Shell::local().run(&[script], &[], &vec![0; 1 << 20]).await;
        let error = result.expect_err("the script fails").to_string();
        assert!(error.ends_with("30000\nfull\\u{1b}"), "{error}");
        assert_eq!(error.lines().count(), MAX_ERROR_LINES);
    }
}
