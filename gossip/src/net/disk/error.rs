//! The errors of the database.

use std::path::{Path, PathBuf};

/// Why the database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The file cannot be opened; another process may hold it.
    #[error("cannot open {}", path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Box<redb::DatabaseError>,
    },
    /// Written by a newer overlayd; nothing was changed.
    #[error("{} has database format {format}, but this version of overlayd reads only format {FORMAT}", path.display())]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format.
        format: u32,
    },
    /// It holds the records of another cluster; nothing was changed.
    #[error("{} belongs to another cluster", path.display())]
    OtherCluster {
        /// The file.
        path: PathBuf,
    },
    /// The content is corrupt.
    #[error("{} is damaged: cannot read {what}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The part that cannot be read.
        what: &'static str,
    },
    /// Reading or writing failed.
    #[error("cannot read or write {}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Box<redb::Error>,
    },
    /// A flush failed for lack of space.
    #[error("the disk is full")]
    Full,
    /// The database thread has exited.
    #[error("the database thread has stopped")]
    Ended,
}

impl DiskError {
    /// Whether the operation may succeed once the disk has free space.
    pub fn is_full(&self) -> bool {
        use redb::{DatabaseError::Storage, Error, StorageError};
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        let lacks_space =
            |error: &std::io::Error| matches!(error.kind(), StorageFull | QuotaExceeded);
        match self {
            Self::Full => true,
            Self::Open { source, .. } => {
                matches!(&**source, Storage(StorageError::Io(error)) if lacks_space(error))
            }
            Self::Io { source, .. } => match &**source {
                Error::Io(error) => lacks_space(error),
                // This error hides the first one. Reopening the file reveals any other cause.
                Error::PreviousIo => true,
                _ => false,
            },
            _ => false,
        }
    }
}

pub(super) fn io_error(path: &Path, error: impl Into<redb::Error>) -> DiskError {
    DiskError::Io { path: path.to_owned(), source: Box::new(error.into()) }
}

/// The only database format that this version reads and writes.
pub(super) const FORMAT: u32 = 1;
