//! Marks each line on stderr with its syslog priority, as in `<4>`, if stderr is systemd's journal.
//! The journal removes the prefix, and stores a line without one as `info` (`sd-daemon(3)`).

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// This process's stderr.
#[derive(Clone, Copy)]
pub(super) struct Stderr {
    pub(super) is_journal: bool,
    level: Level,
}

impl Stderr {
    /// Compares stderr with the device and inode in `JOURNAL_STREAM`, because a child process
    /// inherits that variable even if its stderr is redirected (`systemd.exec(5)`).
    pub(super) fn new(level: Level) -> Self {
        let is_journal = std::env::var("JOURNAL_STREAM").is_ok_and(|stream| {
            fs::metadata("/proc/self/fd/2")
                .is_ok_and(|file| stream == format!("{}:{}", file.dev(), file.ino()))
        });
        Self { is_journal, level }
    }
}

impl<'a> MakeWriter<'a> for Stderr {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        *self
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self {
        Self { level: *event.level(), ..*self }
    }
}

impl Write for Stderr {
    /// Writes whole lines. The subscriber passes each event in one call.
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        if self.is_journal {
            io::stderr().write_all(&with_priority(self.level, lines))?;
        } else {
            io::stderr().write_all(lines)?;
        }
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

fn with_priority(level: Level, lines: &[u8]) -> Vec<u8> {
    let prefix = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    let lines = lines.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| prefix.iter().chain(line)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_of_an_event_has_its_priority() {
        assert_eq!(with_priority(Level::ERROR, b"a\n<0>b\n"), b"<3>a\n<3><0>b\n");
        assert_eq!(with_priority(Level::WARN, b"{}\n"), b"<4>{}\n");
        assert_eq!(with_priority(Level::TRACE, b"a\n"), b"<7>a\n");
    }
}
