//! Detects a full file system.

use std::path::Path;

/// Whether the file system of `path` has almost no space left, as `df` counts it, or no inodes.
pub(crate) fn is_full(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| {
        // A file system without a limit reports a total of zero.
        (disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES)
            || (disk.f_files > 0 && disk.f_favail == 0)
    })
}

/// Whether writing `bytes` would leave a tenth of the file system free, or 5 GiB.
pub(crate) fn has_room(path: &Path, bytes: u64) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| {
        let margin = (disk.f_blocks.saturating_mul(disk.f_frsize) / 10).min(MAX_MARGIN_BYTES);
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        disk.f_blocks == 0 || free >= bytes.saturating_add(margin)
    })
}

/// What to do about a full disk.
pub(crate) const HINT: &str = "free some space on the file system of the agent's data directory";
const MIN_FREE_BYTES: u64 = 1 << 20;
const MAX_MARGIN_BYTES: u64 = 5 << 30;
