//! Resolves paths as Docker Compose does, and reads files with a size limit.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use compose::{FileKind, Loader, MAX_FILE_BYTES, Source, clean_path};
use rustix::fs::{Mode, OFlags};

use super::{encoding, is_stdin, notice};

/// The file system, as a project sees it.
#[derive(Clone)]
pub(super) struct Disk {
    /// The working directory, with its symbolic links unresolved.
    pub(super) working: PathBuf,
    /// The project directory, with its symbolic links unresolved.
    pub(super) project: PathBuf,
    /// Formatted notices about the choice and the encoding of files.
    pub(super) notices: String,
}

impl Disk {
    pub(super) fn new(working: PathBuf) -> Self {
        Self { project: working.clone(), working, notices: String::new() }
    }

    /// The absolute form of a path on the command line.
    pub(super) fn absolute(&self, path: &Path) -> PathBuf {
        clean_path(&self.working.join(path))
    }

    /// The short form of an absolute path, for messages.
    pub(super) fn relative(&self, path: &Path) -> PathBuf {
        path.strip_prefix(&self.working).unwrap_or(path).to_owned()
    }

    /// Rewrites `path` if the kernel finds the file but Compose would not. The two differ on `..`
    /// after a symbolic link: Compose goes to the link's parent, and the kernel to the parent of
    /// the link's target.
    pub(super) fn make_reachable(&self, path: &mut PathBuf) {
        let unresolved = self.working.join(&*path);
        if self.absolute(path).exists() || !unresolved.exists() {
            return;
        }
        let parent = unresolved.parent().and_then(|parent| parent.canonicalize().ok());
        if let (Some(parent), Some(name)) = (parent, unresolved.file_name()) {
            *path = parent.join(name);
        }
    }

    /// Reads a file that the user named. It may be a pipe, or `-` for standard input.
    pub(super) fn read_named(&mut self, path: &Path, kind: FileKind) -> io::Result<Source> {
        if is_stdin(path) {
            self.read(io::stdin(), path, kind)
        } else {
            self.read(File::open(self.absolute(path))?, path, kind)
        }
    }

    /// Reads a file that was not named on the command line. A pipe or device is refused, because it
    /// could block forever.
    pub(super) fn read_regular(&mut self, path: &Path, kind: FileKind) -> io::Result<Source> {
        self.read(open_regular(path)?, &self.relative(path), kind)
    }

    fn read(&mut self, reader: impl Read, path: &Path, kind: FileKind) -> io::Result<Source> {
        let mut bytes = Vec::new();
        reader.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
        if bytes.len() > MAX_FILE_BYTES {
            let message = format!("it is larger than the limit of {} MiB", MAX_FILE_BYTES >> 20);
            return Err(io::Error::new(ErrorKind::FileTooLarge, message));
        }
        let name = path.display().to_string();
        if kind == FileKind::Env && api::encoding::utf16_unit(&bytes).is_some() {
            let message = format!("{name} is UTF-16, which Docker Compose cannot read");
            self.notices += &notice(&message, "save it as UTF-8");
        }
        let text = encoding::decode(&bytes, kind)
            .map_err(|message| io::Error::new(ErrorKind::InvalidData, message))?;
        Ok(Source { name, text })
    }
}

impl Loader for Disk {
    fn load(&mut self, path: &Path, kind: FileKind) -> io::Result<Source> {
        self.read_regular(&clean_path(&self.project.join(path)), kind)
    }

    fn probe(&self, path: &Path) -> io::Result<()> {
        let is_absent = path.parent().is_some_and(Path::is_dir) && !path.is_symlink();
        open_regular(path)
            .map(drop)
            .map_err(|error| if is_absent { error } else { io::Error::other(error) })
    }
}

fn open_regular(path: &Path) -> io::Result<File> {
    let metadata = fs::metadata(path)?;
    if metadata.is_dir() {
        return Err(ErrorKind::IsADirectory.into());
    }
    if !metadata.is_file() && !is_same_file(&metadata, Path::new("/dev/null")) {
        return Err(io::Error::other("it is not a regular file"));
    }
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(File::from(rustix::fs::open(path, flags, Mode::empty())?))
}

/// The working directory as the shell shows it. `$PWD` keeps the names of symbolic links, but may
/// be stale.
pub(super) fn working_directory() -> anyhow::Result<PathBuf> {
    let shown = std::env::var_os("PWD").map(|path| clean_path(Path::new(&path)));
    let is_current = |path: &PathBuf| {
        path.is_absolute() && fs::metadata(".").is_ok_and(|current| is_same_file(&current, path))
    };
    match shown.filter(is_current) {
        Some(path) => Ok(path),
        None => std::env::current_dir().context("cannot determine the working directory"),
    }
}

/// Whether `path` is standard input, a pipe, or a device other than `/dev/null`.
pub(super) fn is_stream(path: &Path) -> bool {
    let is_special = |metadata: Metadata| {
        !metadata.is_file()
            && !metadata.is_dir()
            && !is_same_file(&metadata, Path::new("/dev/null"))
    };
    is_stdin(path) || path == Path::new("/dev/stdin") || fs::metadata(path).is_ok_and(is_special)
}

fn is_same_file(metadata: &Metadata, path: &Path) -> bool {
    fs::metadata(path)
        .is_ok_and(|found| (found.dev(), found.ino()) == (metadata.dev(), metadata.ino()))
}
