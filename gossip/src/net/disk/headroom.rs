//! Preallocates disk space for the database, so that a node can still write when images or logs
//! fill the disk. The space is allocated to the file itself, beyond its end (`fallocate(2)`),
//! because any process could take a separate reserve once it is released.
//!
//! redb truncates the file when much of it is free, and truncation releases the space. It is
//! allocated again at once, but another writer can take it in between. A copy-on-write file system
//! gives no guarantee at all. If space runs out, this node's writes fail until some is freed.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use tracing::debug;

/// Maintains the preallocated space of one file.
pub(super) struct Headroom {
    path: PathBuf,
}

impl Headroom {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    /// Restores the preallocated space to its full size. Call it after each commit.
    pub(super) fn keep(&self) {
        if let Err(error) = self.refill() {
            debug!(%error, "cannot preallocate disk space for the database");
        }
    }

    fn refill(&self) -> io::Result<()> {
        // The length alone does not show a truncation, because one commit can extend the file and
        // then truncate it.
        let metadata = self.path.metadata()?;
        let end = metadata.len() + BYTES;
        if metadata.blocks() * 512 < end {
            let file = File::options().write(true).open(&self.path)?;
            allocate(end, |offset, bytes| {
                fallocate(&file, FallocateFlags::KEEP_SIZE, offset, bytes)
            })?;
        }
        Ok(())
    }
}

impl Drop for Headroom {
    fn drop(&mut self) {
        self.keep();
    }
}

/// Allocates the first `end` bytes of a file, or as many as fit. Some file systems, such as tmpfs,
/// allocate nothing of a range that does not fit, so the range is halved after each failure.
fn allocate(
    end: u64,
    mut allocate_range: impl FnMut(u64, u64) -> Result<(), Errno>,
) -> Result<(), Errno> {
    let mut offset = 0;
    let mut step = end;
    while offset < end {
        step = step.min(end - offset);
        match allocate_range(offset, step) {
            Ok(()) => offset += step,
            Err(Errno::NOSPC | Errno::DQUOT) if step > BLOCK => step /= 2,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The space to preallocate, which is enough for thousands of endpoints.
const BYTES: u64 = 8 << 20;
/// The usual file system block size, and so the smallest range that is worth allocating.
const BLOCK: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nearly_full_disk_gives_the_space_that_it_has() {
        let free = BYTES - 100 * BLOCK;
        let mut allocated = 0;
        let result = allocate(BYTES, |offset, bytes| {
            assert_eq!(offset, allocated);
            if offset + bytes > free {
                return Err(Errno::NOSPC);
            }
            allocated += bytes;
            Ok(())
        });
        assert_eq!((result, allocated), (Err(Errno::NOSPC), free));
    }

    #[test]
    fn the_space_is_allocated_again_after_a_truncation_to_the_same_length() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let allocated = || file.path().metadata().expect("metadata").blocks() * 512;
        let headroom = Headroom::new(file.path());
        headroom.keep();
        for length in [BLOCK, 0] {
            file.as_file().set_len(length).expect("a new length");
        }
        assert!(allocated() < BYTES);
        headroom.keep();
        assert!(allocated() >= BYTES);
    }
}
