//! Saves each sandbox's leases in the run directory, for the next keeper.
//!
//! The kernel's table has only one entry's mark per server. That is not enough to tell which
//! addresses a later list allows.

use std::fs::{self, DirBuilder};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{io, process};

use tracing::warn;

use super::addresses::{Lease, NamedLease};
use crate::paths::allow_missing;

pub(super) struct LeaseFiles {
    directory: PathBuf,
    /// Whether the last write has failed, so that a full disk is logged once.
    is_failing: bool,
}

/// A name, an address, its age and TTL in milliseconds, and whether it is in the latest answer.
type Row<Name> = (Name, IpAddr, u64, u64, bool);

impl LeaseFiles {
    pub(super) fn new(run_dir: &Path) -> Self {
        Self { directory: run_dir.join(DIRECTORY), is_failing: false }
    }

    /// The saved leases; none if the file is missing or damaged. They have not aged since the save.
    pub(super) fn load(&self, sandbox: &str, now: Instant) -> Vec<NamedLease> {
        let Some(Ok(bytes)) = self.path(sandbox).map(fs::read) else { return Vec::new() };
        let rows: Vec<Row<String>> = serde_json::from_slice(&bytes).unwrap_or_else(|error| {
            warn!(sandbox, %error, "cannot read the saved addresses of allow_to names");
            Vec::new()
        });
        let lease = |(name, address, age_ms, ttl_ms, is_in_latest_answer): Row<String>| {
            let resolved_at = now.checked_sub(Duration::from_millis(age_ms)).unwrap_or(now);
            let ttl = Duration::from_millis(ttl_ms);
            (name.into(), address, Lease { resolved_at, ttl, is_in_latest_answer })
        };
        rows.into_iter().map(lease).collect()
    }

    /// Replaces the saved leases. After a failure, the next keeper has the kernel's table at least.
    pub(super) fn save(&mut self, sandbox: &str, leases: &[NamedLease]) {
        if leases.is_empty() {
            return self.remove(sandbox);
        }
        let Some(path) = self.path(sandbox) else { return };
        let result = self.write(&path, leases);
        if let Err(error) = &result
            && !self.is_failing
        {
            warn!(sandbox, %error, "cannot save the addresses of allow_to names");
        }
        self.is_failing = result.is_err();
    }

    pub(super) fn remove(&self, sandbox: &str) {
        // The file may be missing, and the next keeper removes one that remains.
        let _ = self.path(sandbox).map(fs::remove_file);
    }

    /// Removes the files of the sandboxes that are gone.
    pub(super) fn retain(&self, exists: impl Fn(&str) -> bool) {
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let sandboxes = files.filter_map(|file| file.file_name().into_string().ok());
        sandboxes.filter(|sandbox| !exists(sandbox)).for_each(|sandbox| self.remove(&sandbox));
    }

    fn write(&self, path: &Path, leases: &[NamedLease]) -> io::Result<()> {
        let now = Instant::now();
        let mut rows = Vec::<Row<&str>>::new();
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        for (name, address, Lease { resolved_at, ttl, is_in_latest_answer }) in leases {
            rows.push((name, *address, ms(now - *resolved_at), ms(*ttl), *is_in_latest_answer));
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        // Two keepers run during an upgrade.
        let staged = self.directory.join(format!("~{}", process::id()));
        fs::write(&staged, serde_json::to_vec(&rows)?)?;
        fs::rename(&staged, path)
    }

    /// `None` if the name is not a single path component.
    fn path(&self, sandbox: &str) -> Option<PathBuf> {
        let name = Path::new(sandbox).file_name().filter(|name| *name == sandbox)?;
        Some(self.directory.join(name))
    }
}

/// Removes the addresses that keepers have saved in `run_dir`. No keeper may be running.
///
/// # Errors
/// A file cannot be removed.
pub fn remove_learned_addresses(run_dir: &Path) -> io::Result<()> {
    allow_missing(fs::remove_dir_all(run_dir.join(DIRECTORY)))
}

/// The directory in the run directory that has a file for each sandbox.
const DIRECTORY: &str = "learned";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_are_kept_until_their_sandbox_is_gone() {
        let (run_dir, now) = (tempfile::tempdir().expect("a directory"), Instant::now());
        let mut files = LeaseFiles::new(run_dir.path());
        let ttl = Duration::from_secs(7);
        let lease = Lease { resolved_at: now, ttl, is_in_latest_answer: false };
        for sandbox in ["kept", "gone", "damaged"] {
            files.save(sandbox, &[("a.test".into(), [192, 0, 2, 1].into(), lease)]);
        }
        fs::write(files.directory.join("damaged"), "[[").expect("writable");
        files.retain(|sandbox| sandbox != "gone");
        assert!(files.load("gone", now).is_empty() && files.load("damaged", now).is_empty());
        let (name, _, lease) = files.load("kept", now).remove(0);
        assert_eq!((&*name, lease.ttl, lease.is_in_latest_answer), ("a.test", ttl, false));
    }
}
