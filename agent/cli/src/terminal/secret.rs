//! A secret that a person types, or a program hands over. One among the arguments is there for every user of the host to
//! read, in `/proc`.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::oneshot;

use crate::terminal::output::Io;

/// A line of standard input; a person at a terminal is asked for it, and does not see it.
pub(crate) async fn read(what: &str, io: &mut Io<'_>) -> anyhow::Result<String> {
    let hidden = io::stdin().is_terminal().then(Hidden::begin).transpose()?;
    if hidden.is_some() {
        io.explain(&format!("{what}: "))?;
    }
    let (sender, line) = oneshot::channel();
    // It waits for the line until the process ends.
    std::thread::spawn(move || {
        let mut line = String::new();
        let read = io::stdin().lock().take(MAX_LEN).read_line(&mut line);
        // whoever asked may have given up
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

/// A terminal that does not show what is typed, until this is dropped.
struct Hidden(Termios);

impl Hidden {
    fn begin() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut hidden = before.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        tcsetattr(io::stdin(), OptionalActions::Flush, &hidden)?;
        Ok(Self(before))
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        // there is nobody to tell that it cannot be
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Longest secret, in bytes.
const MAX_LEN: u64 = 4 * 1024;
