//! Reads a secret from standard input. A secret passed as an argument is visible to every user of the host in `/proc`.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::oneshot;

use crate::terminal::output::Io;

/// Reads one line. On a terminal, prompts for it and turns echo off.
pub(crate) async fn read(what: &str, io: &mut Io<'_>) -> anyhow::Result<String> {
    let hidden = io::stdin().is_terminal().then(EchoGuard::begin).transpose()?;
    if hidden.is_some() {
        io.explain(&format!("{what}: "))?;
    }
    let (sender, line) = oneshot::channel();
    // It waits for the line until the process ends.
    std::thread::spawn(move || {
        let mut line = String::new();
        let read = io::stdin().lock().take(MAX_LEN).read_line(&mut line);
        // The caller may have been interrupted.
        let _ = sender.send(read.map(|_| line));
    });
    let line = tokio::select! {
        line = line => line??,
        _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
    };
    if hidden.is_some() {
        io.explain("\n")?;
    }
    let secret = line.trim();
    anyhow::ensure!(!secret.is_empty(), "no {what} on standard input");
    Ok(secret.to_owned())
}

/// Keeps terminal echo off until dropped.
struct EchoGuard(Termios);

impl EchoGuard {
    fn begin() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut hidden = before.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        tcsetattr(io::stdin(), OptionalActions::Flush, &hidden)?;
        Ok(Self(before))
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        // A destructor cannot report the error.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Longest secret, in bytes.
const MAX_LEN: u64 = 4 * 1024;
