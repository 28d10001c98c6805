//! Preallocates disk space for the database, so that a node keeps replicating when images or logs fill the disk. The space is
//! allocated to the file itself, beyond its end (`fallocate(2)`), because any process could take a separate reserve once it
//! is released.
//!
//! A copy-on-write file system gives no such guarantee. If space runs out, gossip stops, as it does on any disk error.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};
use tracing::debug;

/// Maintains the preallocated space of one file.
pub(super) struct Headroom {
    path: PathBuf,
    /// How long the file was when it was last given.
    at: Option<u64>,
}

impl Headroom {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), at: None }
    }

    /// After the file was written: one that has grown has used some, and one that was shortened has lost it.
    pub(super) fn keep(&mut self) {
        let Ok(length) = fs::metadata(&self.path).map(|file| file.len()) else { return };
        if self.at != Some(length) {
            let given = self.allocate(length + BYTES);
            self.at = given
                .inspect_err(
                    |error| debug!(%error, "cannot preallocate disk space for the database"),
                )
                .ok()
                .map(|()| length);
        }
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let file = File::options().write(true).open(&self.path)?;
        Ok(fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes)?)
    }
}

impl Drop for Headroom {
    fn drop(&mut self) {
        self.at = None;
        self.keep();
    }
}

/// Thousands of endpoints.
const BYTES: u64 = 8 << 20;
