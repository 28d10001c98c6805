//! Detects whether the database is the one that was last written during this boot of the host.
//!
//! A file in the run directory records the position of this node's log. It is valid for one boot: a
//! reboot usually empties the directory, and the file holds the boot id. A database that is behind
//! the file, or has no such file, may have been restored or cloned. The file is one line of text:
//!
//! ```text
//!  <boot id, 32 hex digits> <node id> <epoch> <version> [unconfirmed]
//! ```
//!
//! `unconfirmed` means that the operator has trusted the disk and no peer has confirmed it yet.

use std::path::PathBuf;
use std::{fs, io};

use tracing::warn;
use types::NodeId;

use super::run_file::replace_or_remove;
use crate::log::LogPosition;

/// The file that records the log position, and what was last written to it.
#[derive(Debug)]
pub(super) struct Witness {
    path: PathBuf,
    /// The boot id of this host. If it is unknown, no file is trusted.
    boot: Option<[u8; 16]>,
    node: NodeId,
    last: Option<LogPosition>,
    unconfirmed: bool,
    failing: bool,
}

/// The result of comparing the database with the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The database may be an old copy.
    Unknown,
    /// The database is the one written last. The operator has trusted it, but no peer has confirmed
    /// it.
    Unconfirmed,
    /// The database is the one written last.
    Current,
}

impl Witness {
    pub(super) fn new(path: PathBuf, boot: Option<[u8; 16]>, node: NodeId) -> Self {
        Self { path, boot, node, last: None, unconfirmed: false, failing: false }
    }

    /// Compares a database whose log ends at `head` with the position recorded during this boot.
    pub(super) fn judge(&self, head: LogPosition) -> Verdict {
        let text = fs::read_to_string(&self.path).unwrap_or_default();
        let words: Vec<_> = text.split_whitespace().collect();
        let (verdict, [boot, node, epoch, version]) = match words[..] {
            [a, b, c, d] => (Verdict::Current, [a, b, c, d]),
            [a, b, c, d, UNCONFIRMED] => (Verdict::Unconfirmed, [a, b, c, d]),
            _ => return Verdict::Unknown,
        };
        let is_ours =
            self.boot.is_some_and(|own| hex(own) == boot) && node == self.node.to_string();
        let seen: Option<LogPosition> = epoch.parse().ok().zip(version.parse().ok());
        if is_ours && seen.is_some_and(|seen| seen <= head) { verdict } else { Verdict::Unknown }
    }

    /// Whether a later position than `head` was recorded during this boot, which proves that the
    /// database is an old copy.
    pub(super) fn is_ahead_of(&self, head: LogPosition) -> bool {
        self.judge(head) == Verdict::Unknown && self.judge((u64::MAX, u64::MAX)) != Verdict::Unknown
    }

    /// Records whether the disk still waits for a peer's confirmation.
    pub(super) fn set_unconfirmed(&mut self, unconfirmed: bool) {
        if std::mem::replace(&mut self.unconfirmed, unconfirmed) != unconfirmed
            && let Some(head) = self.last.take()
        {
            self.record_head(head);
        }
    }

    /// Records that this node's log is durable up to `head`.
    pub(super) fn record_head(&mut self, head: LogPosition) {
        if self.last == Some(head) {
            return;
        }
        self.last = Some(head);
        if let Err(error) = self.write(head) {
            if !self.failing {
                let path = self.path.display();
                warn!(%path, %error, "cannot record the position of this node's log; the next start waits for a peer before writing");
            }
            self.failing = true;
        }
    }

    fn write(&self, (epoch, version): LogPosition) -> io::Result<()> {
        let Some(boot) = self.boot.map(hex) else { return Ok(()) };
        let mark = if self.unconfirmed { UNCONFIRMED } else { "" };
        let line = format!("{boot} {} {epoch} {version} {mark}", self.node);
        // A stale position would let an older database pass as current.
        replace_or_remove(&self.path, format!("{}\n", line.trim_end()).as_bytes())
    }
}

fn hex(bytes: [u8; 16]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

const UNCONFIRMED: &str = "unconfirmed";

#[cfg(test)]
mod tests {
    use super::*;

    impl Witness {
        fn vouches_for(&self, head: LogPosition) -> bool {
            self.judge(head) == Verdict::Current
        }
    }

    #[test]
    fn a_trusted_disk_stays_unconfirmed_across_restarts() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let start =
            || Witness::new(dir.path().join("own-log"), Some([1; 16]), NodeId::from_bytes([1; 16]));
        let mut witness = start();
        witness.set_unconfirmed(true);
        witness.record_head((2, 5));
        assert_eq!(start().judge((2, 5)), Verdict::Unconfirmed);
        assert_eq!(start().judge((2, 4)), Verdict::Unknown);
        witness.set_unconfirmed(false);
        assert_eq!(start().judge((2, 5)), Verdict::Current);
    }

    #[test]
    fn it_vouches_for_the_same_disk_in_the_same_boot_only() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("own-log");
        let node = NodeId::from_bytes([1; 16]);
        let of = |boot, node| Witness::new(path.clone(), boot, node);
        let boot = Some([0xab; 16]);
        assert!(!of(boot, node).vouches_for((1, 5)), "nothing was seen yet");
        of(boot, node).record_head((1, 5));

        assert!(of(boot, node).vouches_for((1, 5)));
        assert!(of(boot, node).vouches_for((1, 6)), "it was killed before it noted that");
        assert!(!of(boot, node).vouches_for((1, 4)), "the disk was set back");
        assert!(of(boot, node).is_ahead_of((1, 4)) && !of(boot, node).is_ahead_of((1, 5)));
        assert!(!of(Some([0xac; 16]), node).is_ahead_of((1, 4)));
        assert!(!of(Some([0xac; 16]), node).vouches_for((1, 5)), "another boot");
        assert!(!of(None, node).vouches_for((1, 5)), "some boot");
        assert!(!of(boot, NodeId::from_bytes([2; 16])).vouches_for((1, 5)), "another node");
        fs::write(&path, "half").expect("writable");
        assert!(!of(boot, node).vouches_for((1, 5)));
    }

    #[test]
    fn a_failed_write_leaves_no_valid_witness_file() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("own-log");
        let node = NodeId::from_bytes([1; 16]);
        let mut witness = Witness::new(path.clone(), Some([0xab; 16]), node);
        witness.record_head((1, 5));
        fs::create_dir(path.with_extension("new")).expect("writable");
        witness.record_head((1, 6));
        assert!(!witness.vouches_for((1, 6)));
    }
}
