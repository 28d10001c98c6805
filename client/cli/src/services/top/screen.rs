//! A full-screen terminal display, which restores the terminal when dropped.

use std::io::{self, IsTerminal, Read, Write};
use std::thread;

use api::error::harmless;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// The terminal's alternate screen, with keyboard input.
pub(super) struct Screen {
    /// The original input modes, if stdin is a terminal.
    before: Option<Termios>,
    keys: mpsc::UnboundedReceiver<u8>,
    interrupt: Signal,
    terminate: Signal,
}

impl Screen {
    /// Takes the terminal over.
    ///
    /// # Errors
    /// The signal handlers or terminal modes cannot be set up.
    pub(super) fn open() -> io::Result<Self> {
        let interrupt = signal(SignalKind::interrupt())?;
        let terminate = signal(SignalKind::terminate())?;
        let (pressed, keys) = mpsc::unbounded_channel();
        let mut before = None;
        if io::stdin().is_terminal() {
            let modes = tcgetattr(io::stdin())?;
            let mut keys = modes.clone();
            keys.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
            tcsetattr(io::stdin(), OptionalActions::Now, &keys)?;
            before = Some(modes);
            // The thread reads keys until the process exits.
            thread::spawn(move || {
                for key in io::stdin().lock().bytes().map_while(Result::ok) {
                    if pressed.send(key).is_err() {
                        return;
                    }
                }
            });
        }
        write(ENTER)?;
        Ok(Self { before, keys, interrupt, terminate })
    }

    /// Replaces the screen's content. `text` receives the number of rows.
    ///
    /// # Errors
    /// Writing to stdout failed.
    pub(super) fn show(&self, text: impl FnOnce(usize) -> String) -> io::Result<()> {
        let size = tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_row > 0);
        let (rows, columns) =
            size.map_or((24, 80), |size| (size.ws_row.into(), usize::from(size.ws_col)));
        let text = text(rows);
        let lines = harmless(&text, &['\n']).into_owned();
        let lines = lines.lines().map(|line| line.chars().take(columns).collect::<String>());
        write(&(CLEAR.to_owned() + &lines.collect::<Vec<_>>().join("\n")))
    }

    /// Returns on `q`, SIGINT or SIGTERM. Cancel-safe.
    pub(super) async fn quit(&mut self) {
        loop {
            tokio::select! {
                _ = self.interrupt.recv() => return,
                _ = self.terminate.recv() => return,
                Some(key) = self.keys.recv() => if key == b'q' { return },
            }
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // A destructor cannot report errors.
        let _ = write(LEAVE);
        if let Some(before) = &self.before {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
        }
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Enters the alternate screen and hides the cursor; `LEAVE` reverses both. See `console_codes(4)`.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
/// Moves the cursor home and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";
