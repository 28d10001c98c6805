//! Identifies a file or namespace by its device and inode numbers.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::fstat;
use serde::{Deserialize, Serialize};

/// The identity of a file or namespace. It is unique while the file is in use, and an open socket
/// keeps its namespace in use. The default value matches no file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId {
    dev: u64,
    ino: u64,
}

impl FileId {
    /// The identity of the file at `path`.
    ///
    /// # Errors
    /// `stat(2)` fails.
    pub fn of(path: &Path) -> io::Result<Self> {
        fs::metadata(path).map(|meta| Self { dev: meta.dev(), ino: meta.ino() })
    }

    /// Whether this is a namespace other than `namespace`. All namespaces share a device number
    /// that ordinary files do not have.
    pub fn is_another(self, namespace: Self) -> bool {
        self.dev == namespace.dev && self.ino != namespace.ino
    }

    /// The identity of an open file.
    pub(crate) fn of_open(file: impl AsFd) -> io::Result<Self> {
        let stat = fstat(file)?;
        Ok(Self { dev: stat.st_dev, ino: stat.st_ino })
    }
}
