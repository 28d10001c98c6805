//! The files of a volume, or those with which an image fills a new one.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ring::digest::{SHA256, digest};

/// A listing without directories, owners and times, which differ between builds of the same files.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeFiles {
    /// The files and links, by their paths in the volume.
    pub(crate) by_path: BTreeMap<PathBuf, Fingerprint>,
    /// Whether the volume has no further files.
    pub(crate) is_complete: bool,
    /// The size of the archive that the listing was made from.
    pub(crate) archive_bytes: u64,
}

/// What identifies the content at a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fingerprint {
    File { sha256: Vec<u8>, is_executable: bool },
    Link(PathBuf),
}

impl VolumeFiles {
    /// Leaves out what other mounts cover. Their `paths` start at the volume.
    pub(crate) fn without(mut self, paths: &[PathBuf]) -> Self {
        self.by_path.retain(|file, _| !paths.iter().any(|path| file.starts_with(path)));
        self
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.is_complete && other.is_complete && self.by_path == other.by_path
    }

    /// Whether these are the `original` files, besides the empty ones that Docker creates as
    /// `mount_points`. Data that a mount hides is a difference.
    pub(crate) fn is_copy_of(&self, original: &Self, mount_points: &[PathBuf]) -> bool {
        let empty = digest(&SHA256, &[]).as_ref().to_vec();
        let mut present = self.clone();
        present.by_path.retain(|path, content| {
            let is_empty =
                matches!(&*content, Fingerprint::File { sha256, .. } if *sha256 == empty);
            !is_empty || !mount_points.contains(path) || original.by_path.contains_key(path)
        });
        present.is_same(original)
    }

    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.by_path.iter().all(|(path, content)| self.by_path.get(path) == Some(content))
    }
}
