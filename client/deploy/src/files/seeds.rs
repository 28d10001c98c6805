//! Reads the project's version of a [seed](crate::model::SeedSource).

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::MAX_BYTES;
use crate::model::{Digests, Inode, SeedSource, Service, Source, sha256};

/// The limit of the files that are compared in one directory.
const MAX_FILES: usize = 10_000;
/// The limit of a file whose content a release saves. A larger one is taken for data.
const MAX_SAVED_BYTES: u64 = 1 << 20;
/// What a version control system puts into a directory that is meant to be empty.
const PLACEHOLDERS: [&str; 4] = [".git", ".gitignore", ".gitkeep", ".keep"];

/// The relative paths of a service's seeds. A disposable directory is none, since it may be lost.
pub(crate) fn paths<'a>(service: &'a Service, directory: &Path) -> Vec<&'a str> {
    let paths = service.mounts.iter().filter_map(|mount| {
        let Source::Relative(path) = &mount.source else { return None };
        let is_disposable = service.deploy.disposable.contains(&mount.target);
        (!is_disposable || directory.join(path).is_file()).then_some(path.as_str())
    });
    paths.collect()
}

/// Reads the seed at `path`, without the `excluded` paths. A missing one is an empty directory.
pub(crate) fn read(path: &Path, excluded: &[PathBuf]) -> SeedSource {
    let metadata = fs::metadata(path).ok();
    let mut reader = Reader { excluded, digests: Digests::new(), remaining_bytes: MAX_BYTES };
    let is_read = metadata.is_none() || reader.add(path, String::new()).is_ok();
    SeedSource {
        is_file: metadata.as_ref().is_some_and(fs::Metadata::is_file),
        is_empty: is_read && reader.remaining_bytes == MAX_BYTES,
        digests: is_read.then_some(reader.digests),
        is_live: false,
        changed_unix_seconds: metadata.as_ref().map_or(0, fs::Metadata::ctime),
        inode: metadata.as_ref().map(inode),
    }
}

fn inode(metadata: &fs::Metadata) -> Inode {
    let born = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let born_unix_seconds = born.map(|born| born.as_secs().cast_signed()).filter(|born| *born > 0);
    Inode { number: metadata.ino(), born_unix_seconds }
}

/// The `ctime` of `path`.
pub(crate) fn change_time(path: &Path) -> Option<SystemTime> {
    let metadata = fs::metadata(path).ok()?;
    let seconds = metadata.ctime().try_into().ok()?;
    Some(UNIX_EPOCH + Duration::new(seconds, metadata.ctime_nsec().try_into().ok()?))
}

/// The content of `path`, if that is a readable file that a release may save.
pub(crate) fn read_small(path: &Path) -> Option<Vec<u8>> {
    if path.is_file() { super::read_limited(path, MAX_SAVED_BYTES).ok()? } else { None }
}

/// Whether a file's content is what a user edits, unlike that of a database.
pub(crate) fn is_text(content: &[u8]) -> bool {
    !content.contains(&0)
}

/// Whether `path` is a file, or a directory with one.
pub(crate) fn has_files(path: &Path) -> bool {
    let mut entries = children(path).into_iter().flatten();
    path.is_file() || entries.any(|child| child.is_symlink() || has_files(&child))
}

fn children(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if !PLACEHOLDERS.iter().any(|name| entry.file_name() == *name) {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}

struct Reader<'a> {
    excluded: &'a [PathBuf],
    digests: Digests,
    remaining_bytes: u64,
}

impl Reader<'_> {
    /// Links to directories below the top, sockets and devices are skipped.
    fn add(&mut self, path: &Path, suffix: String) -> io::Result<()> {
        if self.digests.len() >= MAX_FILES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        if path.is_file() {
            let content = super::read_file(path, self.remaining_bytes)?;
            self.remaining_bytes -= content.len() as u64;
            self.digests.insert(suffix, sha256(&content));
        } else if path.is_dir() && (suffix.is_empty() || !path.is_symlink()) {
            let mut children = children(path)?;
            children.retain(|child| !self.excluded.contains(child));
            for child in children {
                let name = child.file_name().unwrap_or_default().to_string_lossy();
                self.add(&child, format!("{suffix}/{name}"))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_and_other_mounts_are_no_content() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let at = |name: &str| directory.path().join(name);
        fs::create_dir_all(at("data/empty"))?;
        fs::write(at("data/.gitignore"), "*")?;
        assert!(read(&at("data"), &[]).is_empty && !has_files(&at("data")));

        fs::write(at("data/rows"), "rows")?;
        fs::write(at("page"), "page")?;
        let digests = read(directory.path(), &[at("data")]).digests;
        assert_eq!(digests, Some([("/page".into(), sha256(b"page"))].into()));
        assert!(has_files(&at("data")));

        fs::File::create(at("large"))?.set_len(MAX_BYTES + 1)?;
        let large = read(&at("large"), &[]);
        assert!(large.is_file && !large.is_empty && large.digests.is_none());
        Ok(())
    }
}
