//! The process of the keeper that is being replaced.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::process::{PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_send_signal};

use crate::file_id::FileId;
use crate::process::{Process, ProcessExt};

/// A running keeper, pinned by a pidfd.
#[derive(Debug)]
pub(crate) struct Predecessor {
    pub(crate) process: Process,
    pidfd: OwnedFd,
}

impl Predecessor {
    pub(crate) fn open(process: Process) -> io::Result<Self> {
        Ok(Self { process, pidfd: process.open()?.ok_or(Errno::SRCH)? })
    }

    /// A path below its directory in `/proc`.
    pub(crate) fn proc(&self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.process.pid).into()
    }

    /// The numbers of its open descriptors.
    pub(crate) fn descriptors(&self) -> io::Result<Vec<RawFd>> {
        let entries = fs::read_dir(self.proc("fd"))?;
        Ok(entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect())
    }

    /// Duplicates one of the keeper's descriptors into this process; `None` if the descriptor is
    /// closed.
    pub(crate) fn copy(&self, number: RawFd) -> io::Result<Option<OwnedFd>> {
        copy(&self.pidfd, number)
    }

    /// The environment that it was started with.
    pub(crate) fn environment(&self) -> io::Result<BTreeMap<OsString, OsString>> {
        let bytes = fs::read(self.proc("environ"))?;
        let variables = bytes.split(|byte| *byte == 0).filter_map(|variable| {
            let mut parts = variable.splitn(2, |byte| *byte == b'=').map(OsStr::from_bytes);
            Some((parts.next()?.to_owned(), parts.next()?.to_owned()))
        });
        Ok(variables.collect())
    }

    /// Sends SIGKILL. On SIGTERM a keeper would unlink the plugin socket, which the successor now
    /// serves.
    pub(crate) fn kill(&self) -> io::Result<()> {
        match pidfd_send_signal(&self.pidfd, Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

impl AsFd for Predecessor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }
}

/// Duplicates a descriptor of another process (`pidfd_getfd(2)`); `None` if it is not open there.
pub(super) fn copy(pidfd: impl AsFd, number: RawFd) -> io::Result<Option<OwnedFd>> {
    match pidfd_getfd(pidfd, number, PidfdGetfdFlags::empty()) {
        Ok(copy) => Ok(Some(copy)),
        Err(Errno::BADF) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Whether two executables have the same bytes. Comparing inodes or versions is not enough: a
/// reinstalled package has another inode, and two builds may share a version.
pub(crate) fn is_same_build(one: &Path, other: &Path) -> io::Result<bool> {
    let one = File::open(one)?;
    let other = File::open(other)?;
    if FileId::of_open(&one)? == FileId::of_open(&other)? {
        return Ok(true);
    }
    if one.metadata()?.len() != other.metadata()?.len() {
        return Ok(false);
    }
    let reader = |file| BufReader::with_capacity(CHUNK_BYTES, file);
    let mut one = reader(one);
    let mut other = reader(other);
    loop {
        let left = one.fill_buf()?;
        let right = other.fill_buf()?;
        let len = left.len().min(right.len());
        if len == 0 || left[..len] != right[..len] {
            return Ok(left.is_empty() && right.is_empty());
        }
        one.consume(len);
        other.consume(len);
    }
}

/// Bytes that are compared at once.
const CHUNK_BYTES: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_are_compared_by_content() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = |name: &str, tail: &[u8]| {
            let path = directory.path().join(name);
            fs::write(&path, [&[7; 2 * CHUNK_BYTES][..], tail].concat()).expect("written");
            path
        };
        let build = file("build", b"a");
        let same = |other: &Path| is_same_build(&build, other).expect("both exist");
        assert!(same(&build));
        assert!(same(&file("reinstalled", b"a")));
        assert!(!same(&file("last byte differs", b"b")));
        assert!(!same(&file("longer", b"aa")));
    }
}
