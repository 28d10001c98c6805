//! Reads the project's version of a [seed](crate::model::SeedSource).

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::MAX_BYTES;
use crate::Input;
use crate::model::{Digests, Inode, METADATA_SUFFIX, SeedSource, Service, Source, sha256};

/// The limit of the files that are compared in one directory.
const MAX_FILES: usize = 10_000;
/// The limit of a file whose content a release saves. A larger one is taken for data.
const MAX_SAVED_BYTES: u64 = 1 << 20;
/// What a version control system puts into a directory that is meant to be empty.
const PLACEHOLDERS: [&str; 4] = [".git", ".gitignore", ".gitkeep", ".keep"];
/// The files that Compose reads from the project directory by default.
const DEFAULT_INPUTS: [&str; 9] = [
    ".env",
    "compose.yaml",
    "compose.yml",
    "compose.override.yaml",
    "compose.override.yml",
    "docker-compose.yaml",
    "docker-compose.yml",
    "docker-compose.override.yaml",
    "docker-compose.override.yml",
];

/// The relative paths of a service's seeds. A disposable directory is none, since it may be lost.
pub(crate) fn paths<'a>(service: &'a Service, directory: &Path) -> Vec<&'a str> {
    let paths = service.mounts.iter().filter_map(|mount| {
        let Source::Relative(path) = &mount.source else { return None };
        let is_disposable = service.deploy.disposable.contains(&mount.target);
        (!is_disposable || directory.join(path).is_file()).then_some(path.as_str())
    });
    paths.collect()
}

/// The project's Compose and env files. A release has what they state, so they are no part of a
/// directory that contains them.
pub(crate) fn compose_inputs(input: &Input) -> Vec<PathBuf> {
    let directory = &input.sources.directory;
    let mut paths = Vec::from(DEFAULT_INPUTS.map(|name| directory.join(name)));
    for [flag, value] in input.sources.compose_flags.array_windows() {
        if flag == "-f" || flag == "--env-file" {
            paths.extend(std::path::absolute(value));
        }
    }
    for environment in input.stack.startup.environments.values() {
        paths.extend(environment.files.iter().map(|file| directory.join(&file.path)));
    }
    paths.iter().map(|path| compose::clean_path(path)).collect()
}

/// Reads the seed at `path`, without the `excluded` paths. A missing one is an empty directory.
pub(crate) fn read(path: &Path, excluded: &[PathBuf]) -> SeedSource {
    let metadata = fs::metadata(path).ok();
    let digests = digest_contents(path, excluded).ok();
    let empty = sha256(&[]);
    SeedSource {
        is_file: metadata.as_ref().is_some_and(fs::Metadata::is_file),
        is_empty: digests.as_ref().is_some_and(|all| all.values().all(|digest| *digest == empty)),
        digests,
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

/// Fails before it reads a file if the seed exceeds a limit.
fn digest_contents(path: &Path, excluded: &[PathBuf]) -> io::Result<Digests> {
    let mut files = Vec::new();
    let mut total_bytes = 0;
    walk::<io::Error>(path, "", excluded, &mut |entry| {
        if entry.kind == EntryKind::Unreadable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if entry.kind == EntryKind::File {
            total_bytes += entry.metadata.len();
            files.push((entry.suffix.to_owned(), entry.path.to_owned()));
        }
        if files.len() > MAX_FILES || total_bytes > MAX_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(())
    })?;
    let mut digests = Digests::new();
    for (suffix, file) in files {
        digests.insert(suffix, sha256(&super::read_file(&file, MAX_BYTES)?));
    }
    Ok(digests)
}

/// The digests of a directory whose contents [`read`] cannot digest.
pub(crate) fn digest_metadata(path: &Path, excluded: &[PathBuf]) -> Digests {
    let mut lines = BTreeSet::new();
    for_each_entry(path, excluded, |Entry { suffix, kind, metadata, .. }| {
        if matches!(kind, EntryKind::File | EntryKind::Unreadable) {
            let (seconds, nanoseconds) = (metadata.ctime(), metadata.ctime_nsec());
            lines.insert(format!("{suffix} {} {seconds}.{nanoseconds}\0", metadata.len()));
        }
    });
    [(METADATA_SUFFIX.to_owned(), sha256(String::from_iter(lines).as_bytes()))].into()
}

/// The suffixes whose times show an edit of the seed. A directory's time shows a deletion.
pub(crate) fn editable_suffixes(path: &Path, excluded: &[PathBuf]) -> BTreeSet<String> {
    let mut suffixes = BTreeSet::new();
    for_each_entry(path, excluded, |entry| {
        if entry.kind != EntryKind::PartialDirectory {
            suffixes.insert(entry.suffix.to_owned());
        }
    });
    suffixes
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

/// Whether permissions keep `service` from changing anything at `path`. Only the files of the
/// project's owner count, because a user namespace may map the service's `user` to any other.
pub(crate) fn is_protected_from(service: &Service, path: &Path, directory: &Path) -> bool {
    let Some((user, _)) = super::portable_owner(service) else { return false };
    let Ok(owner) = fs::metadata(directory).map(|metadata| metadata.uid()) else { return false };
    user != 0 && user != owner && is_writable_only_by(owner, path)
}

fn is_writable_only_by(owner: u32, path: &Path) -> bool {
    let Ok(metadata) = fs::symlink_metadata(path) else { return false };
    if metadata.uid() != owner || metadata.mode() & 0o022 != 0 {
        return false;
    }
    !metadata.is_dir()
        || children(path)
            .is_ok_and(|paths| paths.iter().all(|child| is_writable_only_by(owner, child)))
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

/// A file or directory of a seed.
struct Entry<'a> {
    path: &'a Path,
    suffix: &'a str,
    kind: EntryKind,
    metadata: fs::Metadata,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EntryKind {
    File,
    Directory,
    /// A directory with an excluded entry.
    PartialDirectory,
    /// A directory that cannot be listed.
    Unreadable,
}

fn for_each_entry(path: &Path, excluded: &[PathBuf], mut visit: impl FnMut(Entry<'_>)) {
    let Ok(()) = walk::<Infallible>(path, "", excluded, &mut |entry| {
        visit(entry);
        Ok(())
    });
}

/// Stops at the first error of `visit`. Links to directories below the top, sockets and devices are
/// skipped.
fn walk<E>(
    path: &Path,
    suffix: &str,
    excluded: &[PathBuf],
    visit: &mut impl FnMut(Entry<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let Ok(metadata) = fs::metadata(path) else { return Ok(()) };
    if metadata.is_file() {
        return visit(Entry { path, suffix, kind: EntryKind::File, metadata });
    }
    if !metadata.is_dir() || !suffix.is_empty() && path.is_symlink() {
        return Ok(());
    }
    let Ok(children) = children(path) else {
        return visit(Entry { path, suffix, kind: EntryKind::Unreadable, metadata });
    };
    let is_partial = children.iter().any(|child| excluded.contains(child));
    let kind = if is_partial { EntryKind::PartialDirectory } else { EntryKind::Directory };
    visit(Entry { path, suffix, kind, metadata })?;
    for child in children.iter().filter(|child| !excluded.contains(child)) {
        let name = child.file_name().unwrap_or_default().to_string_lossy();
        walk(child, &format!("{suffix}/{name}"), excluded, visit)?;
    }
    Ok(())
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
