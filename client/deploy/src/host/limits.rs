//! Bounds a program's time and error text, and raises this process's limit of open files.

use std::io;
use std::time::Duration;

use api::error::escape_untrusted;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncReadExt as _};

const MAX_ERROR_BYTES: usize = 8 << 10;
pub(super) const MAX_ERROR_LINES: usize = 8;

/// Each script takes several pipes, and macOS allows only 256 files by default.
pub(super) fn raise_file_limit() {
    /// The most that macOS accepts.
    const OPEN_FILES: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < OPEN_FILES) {
        let current = Some(limit.maximum.unwrap_or(OPEN_FILES).min(OPEN_FILES));
        // A small cluster works without it.
        let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    }
}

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
    let lines: Vec<_> = text.trim().lines().map(|line| escape_untrusted(line.trim())).collect();
    Ok(lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("\n"))
}
