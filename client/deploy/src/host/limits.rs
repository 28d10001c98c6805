//! Bounds the time that a program may take, and the error text that it may print.

use std::io;
use std::time::Duration;

use api::error::told;
use tokio::io::{AsyncRead, AsyncReadExt as _};

const MAX_ERROR_BYTES: usize = 8 << 10;
pub(super) const MAX_ERROR_LINES: usize = 8;

/// Gives up on `work` after `limit`.
pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let late = |_| {
        io::Error::new(io::ErrorKind::TimedOut, format!("no response in {} s", limit.as_secs()))
    };
    tokio::time::timeout(limit, work).await.map_err(late)?
}

/// Reads a stream to its end, and returns its last lines in a form that is safe to print.
pub(super) async fn tail(mut errors: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut bytes = Vec::new();
    while errors.read_buf(&mut bytes).await? > 0 {
        bytes.drain(..bytes.len().saturating_sub(MAX_ERROR_BYTES));
    }
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.trim().lines().map(|line| told(line.trim())).collect();
    Ok(lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("\n"))
}
