//! The files in the run directory: each network's directory and socket, and its saved state.
//!
//! Containers mount a network's directory, so it is never replaced, and its contents are untrusted.
//! The keeper writes no file in it: the socket is prepared elsewhere, and then renamed into it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use keeper_types::discovery::{DIRECTORY, Network, SOCKET};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, fchmod, mkdir, open, renameat, unlinkat};
use rustix::io::Errno;
use tokio::net::UnixListener;
use tracing::warn;

use crate::file_id::FileId;
use crate::paths::{allow_missing, replace_socket};

/// The paths of one network's files.
pub(super) struct NetworkFiles {
    run_dir: PathBuf,
    directory: PathBuf,
    saved: PathBuf,
}

impl NetworkFiles {
    /// Returns `None` if the name is not a single path component. `..` is a valid network name.
    pub(super) fn new(run_dir: &Path, name: &str) -> Option<Self> {
        Path::new(name).file_name().is_some_and(|last| last == name).then(|| Self {
            run_dir: run_dir.to_owned(),
            directory: run_dir.join(DIRECTORY).join(name),
            saved: run_dir.join(SAVED).join(name),
        })
    }

    /// Puts a new socket in the network's directory, in place of whatever has its name.
    pub(super) fn bind(&self) -> io::Result<(UnixListener, FileId)> {
        public_directory(&self.run_dir.join(DIRECTORY))?;
        let directory = public_directory(&self.directory)?;
        let staged = self.run_dir.join(STAGED_SOCKET);
        let listener = replace_socket(&staged, SOCKET_MODE)?;
        let id = FileId::of(&staged)?;
        // A rename cannot replace a directory. Docker creates one if a container mounts the
        // socket's own path before the socket exists.
        if unlinkat(&directory, SOCKET, AtFlags::REMOVEDIR) == Err(Errno::NOTEMPTY) {
            let unique = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
            renameat(&directory, SOCKET, &directory, format!("{SOCKET}.{unique}"))?;
        }
        renameat(CWD, &staged, &directory, SOCKET)?;
        Ok((listener, id))
    }

    /// Whether the socket is still the file `id`, and every user can still connect to it.
    pub(super) fn is_intact(&self, id: FileId) -> bool {
        let has_mode = |path: &Path, mode| {
            fs::symlink_metadata(path).is_ok_and(|found| found.permissions().mode() & 0o777 == mode)
        };
        let socket = self.directory.join(SOCKET);
        has_mode(&self.directory, DIRECTORY_MODE)
            && has_mode(&socket, SOCKET_MODE)
            && FileId::of(&socket).is_ok_and(|found| found == id)
    }

    /// Saves the state for the next keeper. After a failure there is no saved state, because an
    /// outdated one would replace the proxies' newer routes.
    pub(super) fn save(&self, network: &Network) -> io::Result<()> {
        let directory = self.run_dir.join(SAVED);
        let staged = directory.join(STAGED_STATE);
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let written = fs::write(&staged, serde_json::to_vec(network)?);
        written.and_then(|()| fs::rename(&staged, &self.saved)).inspect_err(|_| {
            let _ = (fs::remove_file(&staged), fs::remove_file(&self.saved));
        })
    }

    /// Removes the socket and the saved state. The directory stays, so that existing mounts work
    /// when discovery is turned on again.
    pub(super) fn remove(&self) -> io::Result<()> {
        // A socket file that remains is harmless, because nothing listens on it.
        let _ = open_directory(&self.directory)
            .map(|directory| unlinkat(directory, SOCKET, AtFlags::empty()));
        allow_missing(fs::remove_file(&self.saved))
    }
}

/// Reads the saved networks. A network whose file is unreadable is left out.
pub(super) fn load(run_dir: &Path) -> Vec<(String, Network)> {
    let read = |path: PathBuf| -> io::Result<Network> {
        Ok(serde_json::from_reader(io::BufReader::new(File::open(path)?))?)
    };
    let files = fs::read_dir(run_dir.join(SAVED)).into_iter().flatten().flatten();
    let networks = files.filter_map(|file| {
        let name = file.file_name().into_string().ok().filter(|name| name != STAGED_STATE)?;
        let network = read(file.path()).inspect_err(|error| {
            warn!(network = name, %error, "cannot read the discovery socket's saved state");
        });
        Some((name, network.ok()?))
    });
    networks.collect()
}

/// Removes the sockets, their directories and the saved state, after the keeper has stopped.
///
/// # Errors
/// A file cannot be removed.
pub fn remove_files(run_dir: &Path) -> io::Result<()> {
    allow_missing(fs::remove_dir_all(run_dir.join(SAVED)))?;
    allow_missing(fs::remove_file(run_dir.join(STAGED_SOCKET)))?;
    allow_missing(fs::remove_dir_all(run_dir.join(DIRECTORY)))
}

/// Opens a directory, and lets every user enter it regardless of the umask. An existing directory
/// is kept, because Docker may have created and mounted it.
fn public_directory(path: &Path) -> io::Result<OwnedFd> {
    let mode = Mode::from_raw_mode(DIRECTORY_MODE);
    // This removes a file or a symbolic link, and fails for a directory.
    let _ = fs::remove_file(path);
    match mkdir(path, mode) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(errno) => return Err(errno.into()),
    }
    let directory = open_directory(path)?;
    fchmod(&directory, mode)?;
    Ok(directory)
}

fn open_directory(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}

/// The directory in the run directory that has each network's last state, under its name.
const SAVED: &str = "discovery-state";
/// The name of a state that is being written. No network has this name.
const STAGED_STATE: &str = "~new";
/// The name under which sockets are bound in the run directory. It is shorter than that of the
/// control socket, so it fits in a socket address however long the network's name is.
const STAGED_SOCKET: &str = "docker.new";
const DIRECTORY_MODE: u32 = 0o755;
const SOCKET_MODE: u32 = 0o666;
