//! Damaged files: detecting a corrupt database, and keeping a damaged file for inspection.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use super::error::DiskError;

/// Renames a damaged file to the first free one of `NAME.damaged`, `NAME.damaged.2` and so on.
/// Returns the new path.
///
/// # Errors
/// The file cannot be renamed.
pub fn keep_damaged(path: &Path) -> io::Result<PathBuf> {
    let first = path.with_added_extension("damaged");
    let mut kept = first.clone();
    let mut number = 1;
    while kept.try_exists()? {
        number += 1;
        kept = first.with_added_extension(number.to_string());
    }
    fs::rename(path, &kept)?;
    if let Some(parent) = path.parent() {
        File::open(parent)?.sync_all()?;
    }
    Ok(kept)
}

/// Runs `read` and reports a panic as damage: redb asserts on some corrupt files.
pub(super) fn catch_panic<T>(
    path: &Path,
    read: impl FnOnce() -> Result<T, DiskError>,
) -> Result<T, DiskError> {
    catch_unwind(AssertUnwindSafe(read))
        .unwrap_or_else(|_| Err(DiskError::Damaged { path: path.to_owned(), what: "a page" }))
}

impl DiskError {
    /// Whether the file's content is at fault, and not the file system, a lock or a version.
    pub(super) fn is_damage(&self) -> bool {
        use redb::{DatabaseError::Storage, Error, StorageError};
        let is_content = |error: &io::Error| {
            matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
        };
        match self {
            Self::Damaged { .. } => true,
            Self::Open { source, .. } => match &**source {
                Storage(StorageError::Corrupted(_)) => true,
                Storage(StorageError::Io(error)) => is_content(error),
                _ => false,
            },
            Self::Io { source, .. } => match &**source {
                Error::Corrupted(_) => true,
                Error::Io(error) => is_content(error),
                _ => false,
            },
            Self::Newer { .. } | Self::OtherCluster { .. } | Self::Full | Self::Ended => false,
        }
    }
}
