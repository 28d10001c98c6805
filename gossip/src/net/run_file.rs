//! Writes the files of the run directory, which need not survive a reboot.

use std::path::Path;
use std::{fs, io};

/// Replaces a file atomically. If that fails, it deletes the file, so that outdated content is
/// never read.
pub(super) fn replace_or_remove(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let replaced = fs::write(&temporary, bytes).and_then(|()| fs::rename(&temporary, path));
    if replaced.is_err() {
        let _ = fs::remove_file(path);
    }
    replaced
}
