//! Reads a secret from standard input. A secret passed as an argument is visible to every user of
//! the host in `/proc`.

use std::io::{self, BufRead, IsTerminal as _};

use api::encoding::decode;
use api::secret::is_blank_or_comment;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::oneshot;

use crate::terminal::output::Io;

/// Reads one line. On a terminal, prompts for it and turns echo off.
pub async fn read(what: &str, io: &mut Io<'_>) -> anyhow::Result<String> {
    let hidden = io::stdin().is_terminal().then(EchoGuard::begin).transpose()?;
    if hidden.is_some() {
        io.explain(&format!("{what}: "))?;
    }
    let is_typed = hidden.is_some();
    let (sender, line) = oneshot::channel();
    // The read cannot be cancelled, so the thread may block until the process exits.
    std::thread::spawn(move || {
        // The send fails if the caller was interrupted, which is harmless.
        let _ = sender.send(first_line(io::stdin().lock(), is_typed));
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

/// Returns the first line that is neither blank nor a comment. Only one line of typed input is
/// read. This function does not wait for the end of the input, which the writer may keep open.
fn first_line(input: impl BufRead, is_typed: bool) -> io::Result<String> {
    let mut input = input.take(MAX_LEN);
    let mut bytes = Vec::new();
    loop {
        let is_last = input.read_until(b'\n', &mut bytes)? == 0 || is_typed;
        let text = decode(&bytes);
        match text.lines().find(|line| !is_blank_or_comment(line)) {
            None if !is_last => {}
            line => return Ok(line.unwrap_or_default().to_owned()),
        }
    }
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

/// The most bytes that are read from standard input, including comments and blank lines.
const MAX_LEN: u64 = 4 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn piped_input_may_be_utf16_and_start_with_comments() {
        let text = "\u{feff}# worker\r\n\r\nsecret\r\nmore\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf16] {
            assert_eq!(first_line(bytes, false).expect("in memory").trim(), "secret");
        }
        assert_eq!(first_line(&b"\nsecret\n"[..], true).expect("in memory"), "");
    }
}
