//! What a server prints before it runs a script, or instead.

use std::io;

use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::process::Child;

use super::limits::tail;
use super::transport::SSH_FAILED;

pub(super) const REFUSAL_HINT: &str = "follow the server's message, or log in as another user; the account needs a shell, and its \
     key no forced command";
const REFUSAL: &str = "the login succeeded, but the server did not run the command";
const MAX_BYTES: usize = 64 << 10;

/// Skips the lines up to one that ends with `marker`. Without it, returns the end of the output.
pub(super) async fn skip_to(
    marker: &str,
    output: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<Result<(), String>> {
    let mut skipped = Vec::new();
    while !skipped.trim_ascii_end().ends_with(marker.as_bytes()) {
        skipped.drain(..skipped.len().saturating_sub(MAX_BYTES));
        if output.take(MAX_BYTES as u64).read_until(b'\n', &mut skipped).await? == 0 {
            return Ok(Err(tail(&skipped[..]).await?));
        }
    }
    Ok(Ok(()))
}

/// The error of a process that has printed `greeting`, and not started its script.
pub(super) async fn failure(mut child: Child, greeting: &str) -> io::Error {
    drop(child.stdin.take());
    let errors = match child.stderr.take() {
        Some(errors) => tail(errors).await.unwrap_or_default(),
        None => String::new(),
    };
    let status = match child.wait().await {
        Ok(status) => status,
        Err(error) => return error,
    };
    let message = format!("{greeting}\n{errors}");
    let message = if message.trim().is_empty() { &status.to_string() } else { message.trim() };
    match status.code() {
        Some(SSH_FAILED) | None => io::Error::new(io::ErrorKind::ConnectionAborted, message),
        Some(_) => io::Error::other(format!("{REFUSAL}: {message}")),
    }
}

/// Whether the server has refused a command, so that another login would not help.
pub(super) fn is_refusal(error: &io::Error) -> bool {
    error.to_string().starts_with(REFUSAL)
}
