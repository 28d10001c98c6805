//! The data directory: this node's keys, admission chain and records, and the lock that excludes a
//! second agent.
//!
//! | file | mode | holds |
//! |---|---|---|
//! | `lock` | 0600 | nothing; locked while an agent runs |
//! | `node.key`, `seal.key`, `tunnel.key` | 0600 | 32 bytes each: the Ed25519 seed, the X25519 keys |
//! | `tunnel.time`, `hub.time` | 0600 | nothing; the modification time is the latest that a WireGuard key was used at |
//! | `passport` | 0600 | the admission chain; exists exactly while this node belongs to a cluster |
//! | `passport.left` | 0600 | the former admission chain, while that membership's files are being deleted |
//! | `advertise` | 0600 | the configured or detected address to advertise |
//! | `underlay` | 0600 | the addresses of the last start, for a start without the interface |
//! | `cluster.redb` | 0600 | every record of the cluster |
//! | `local` | 0600 | the host-local state |
//! | `reserve` | 0600 | disk space for rewriting `local` |
//! | `replica-addresses` | 0600 | the addresses that are reserved for replicas |
//! | `containers/` | 0700 | the settings and images of the deployed containers |
//! | `events` | 0600 | the event log |
//! | `docker.seen` | 0600 | nothing; exists once this host's Docker has responded |
//! | `restored` | 0600 | nothing; exists from a restore until the database is confirmed |
//! | `NAME.damaged`, `replaced.N/` | | what a repair or a restore has replaced |

mod repair;
mod replace;
#[cfg(test)]
pub(crate) mod testing;

use std::fmt;
use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use api::error::Failure;
use codes::ErrorCode;
use config::{Advertise, ParseValueError};
use gossip::net::Identity;
use gossip::{AdmissionChain, NodeKey, SealKey, trust, wire};
use keeper::paths::allow_missing;

pub use replace::remove_copies;

/// A locked data directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Creates the directory if it is missing, and locks it.
    ///
    /// # Errors
    /// It cannot be created or written, or another agent holds it. Nothing was changed.
    pub(crate) fn open(path: &Path) -> Result<Self, DataDirError> {
        let lock = lock_dir(path, 0o700)?;
        let data_dir = Self { path: path.to_owned(), _lock: lock };
        data_dir.remove(&HALF_WRITTEN)?;
        data_dir.finish_forgetting()?;
        data_dir.finish_replacing()?;
        Ok(data_dir)
    }

    /// The path of the records database. A missing file is created here, so that it gets mode 0600.
    ///
    /// # Errors
    /// It cannot be created.
    pub(crate) fn cluster_db(&self) -> Result<PathBuf, DataDirError> {
        let path = self.path.join("cluster.redb");
        let mut options = OpenOptions::new();
        let opened = options.append(true).create(true).mode(0o600).open(&path);
        match opened {
            Ok(_file) => Ok(path),
            Err(source) => Err(DataDirError::Io { path, source }),
        }
    }

    /// The path of the host-local state file.
    pub(crate) fn local(&self) -> PathBuf {
        self.path.join("local")
    }

    /// The path of the event log.
    pub(crate) fn events(&self) -> PathBuf {
        self.path.join("events")
    }

    /// The path of the recovery key of a cluster that was created unattended.
    pub(crate) fn recovery_key(&self) -> PathBuf {
        self.path.join("recovery.key")
    }

    /// Returns whether the database comes from a restore that is not confirmed yet. If so, deletes
    /// the `run_files` that would let the node write without asking its peers.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub(crate) fn acknowledge_restore(&self, run_files: &[&Path]) -> Result<bool, DataDirError> {
        if !self.path.join(RESTORED).exists() {
            return Ok(false);
        }
        for path in run_files {
            allow_missing(fs::remove_file(path))
                .map_err(|source| DataDirError::Io { path: path.to_path_buf(), source })?;
        }
        Ok(true)
    }

    /// Removes the marker of a restore, once the database is confirmed.
    ///
    /// # Errors
    /// The marker cannot be removed.
    pub(crate) fn finish_restore(&self) -> Result<(), DataDirError> {
        if self.path.join(RESTORED).exists() { self.remove(&[RESTORED]) } else { Ok(()) }
    }

    /// This node's keys. They are created on first use.
    ///
    /// # Errors
    /// A key file cannot be read or written, or does not hold a key. A member's node key is
    /// missing.
    pub(crate) fn identity(&self) -> Result<Identity, DataDirError> {
        let path = self.path.join("node.key");
        if !path.exists() && self.path.join("passport").exists() {
            return Err(DataDirError::Io { path, source: io::ErrorKind::NotFound.into() });
        }
        let key = self.key("node.key")?;
        let seal = self.key("seal.key")?;
        Ok(Identity { key: NodeKey::from_seed(key), seal: SealKey::from_bytes(seal) })
    }

    /// This node's WireGuard key. It is created on first use.
    ///
    /// # Errors
    /// As [`identity`](Self::identity).
    pub(crate) fn tunnel_key(&self) -> Result<SealKey, DataDirError> {
        Ok(SealKey::from_bytes(self.key("tunnel.key")?))
    }

    /// Replaces the WireGuard key.
    ///
    /// # Errors
    /// It cannot be written; the old one stays.
    pub(crate) fn new_tunnel_key(&self) -> Result<SealKey, DataDirError> {
        self.new_key("tunnel.key")
    }

    /// Replaces the key for SWIM datagrams. Gossip uses it from its next start.
    ///
    /// # Errors
    /// It cannot be written; the old one stays.
    pub(crate) fn new_seal_key(&self) -> Result<SealKey, DataDirError> {
        self.new_key("seal.key")
    }

    fn new_key(&self, name: &str) -> Result<SealKey, DataDirError> {
        let key = rand::random::<[u8; 32]>();
        self.write(name, &key)?;
        Ok(SealKey::from_bytes(key))
    }

    /// The time that [`save_time`](Self::save_time) stored under this name.
    pub(crate) fn saved_time(&self, name: &str) -> Option<SystemTime> {
        fs::metadata(self.path.join(name)).and_then(|file| file.modified()).ok()
    }

    /// Stores a time as the modification time of an empty file, which a crash cannot damage and a
    /// full disk can still update.
    ///
    /// # Errors
    /// The file cannot be created or changed.
    pub(crate) fn save_time(&self, name: &str, time: SystemTime) -> Result<(), DataDirError> {
        let path = self.path.join(name);
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(&path);
        let saved = file.and_then(|file| file.set_modified(time));
        saved.map_err(|source| DataDirError::Io { path, source })
    }

    /// The age of the WireGuard key, or zero if it is unknown.
    pub(crate) fn tunnel_key_age(&self) -> Duration {
        let written = fs::metadata(self.path.join("tunnel.key")).and_then(|file| file.modified());
        written.ok().and_then(|at| at.elapsed().ok()).unwrap_or_default()
    }

    /// The admission chain, while this node belongs to a cluster.
    ///
    /// # Errors
    /// The file exists but cannot be read or decoded.
    pub(crate) fn admission_chain(&self) -> Result<Option<AdmissionChain>, DataDirError> {
        let decode =
            |bytes: Vec<u8>| wire::decode::<AdmissionChain, { trust::MAX_MESSAGE }>(&bytes);
        let admission_chain = self.read("passport")?.map(decode).transpose();
        admission_chain.map_err(|source| DataDirError::InvalidAdmissionChain {
            path: self.path.join("passport"),
            source,
        })
    }

    /// Stores the admission chain, which makes this node a member.
    ///
    /// # Errors
    /// It cannot be written; the node does not belong to the cluster then.
    pub(crate) fn store_admission_chain(
        &self,
        admission_chain: &AdmissionChain,
    ) -> Result<(), DataDirError> {
        self.write("passport", &wire::encode(admission_chain))
    }

    /// What was advertised at the last start. A file without its final newline counts as truncated
    /// and is ignored.
    pub(crate) fn advertised(&self) -> Option<AdvertiseSetting> {
        let text = fs::read_to_string(self.path.join("advertise")).ok()?;
        text.strip_suffix('\n')?.trim().parse().ok()
    }

    /// Saves the advertise setting for the next start.
    ///
    /// # Errors
    /// It cannot be written.
    pub(crate) fn keep_advertised(
        &self,
        advertised: &AdvertiseSetting,
    ) -> Result<(), DataDirError> {
        self.write("advertise", format!("{advertised}\n").as_bytes())
    }

    /// The addresses of the last start, if they can be read.
    pub(crate) fn last_underlay(&self) -> Option<Vec<u8>> {
        self.read("underlay").ok()?
    }

    /// Saves the addresses for the next start.
    ///
    /// # Errors
    /// They cannot be written.
    pub(crate) fn keep_last_underlay(&self, encoded: &[u8]) -> Result<(), DataDirError> {
        self.write("underlay", encoded)
    }

    /// The recovery key for a cluster that is created unattended. An existing key is reused,
    /// because it may be some cluster's only copy.
    ///
    /// # Errors
    /// It cannot be read or written, or the file holds something else.
    pub(crate) fn own_recovery(&self) -> Result<NodeKey, DataDirError> {
        let path = self.recovery_key();
        match fs::read_to_string(&path) {
            Ok(text) => match text.trim().parse::<gossip::Hash>() {
                Ok(seed) => Ok(NodeKey::from_seed(*seed.as_bytes())),
                Err(_) => Err(DataDirError::Recovery { path }),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key = NodeKey::from_seed(rand::random());
                let seed = gossip::Hash::from_bytes(*key.seed());
                self.write("recovery.key", format!("{seed}\n").as_bytes())?;
                Ok(key)
            }
            Err(source) => Err(DataDirError::Io { path, source }),
        }
    }

    /// Undoes [`store_admission_chain`](Self::store_admission_chain) for a cluster that this node
    /// never took part in; keys stay.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub(crate) fn forget_cluster(&self) -> Result<(), DataDirError> {
        self.remove(&["passport", "cluster.redb", "advertise", "underlay"])
    }

    /// Deletes the records and the keys. A removed key is never admitted again, so the host joins
    /// its next cluster as a new node. The first step ends the membership. If the agent crashes
    /// after it, the next start finishes the deletion.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub(crate) fn forget_identity(&self) -> Result<(), DataDirError> {
        let chain_path = self.path.join("passport");
        let left = self.path.join(LEFT);
        allow_missing(fs::rename(&chain_path, &left))
            .map_err(|source| DataDirError::Io { path: chain_path, source })?;
        self.sync()?;
        for name in [SAVED_CONTAINERS, RUNNING_REPLICAS] {
            let path = self.path.join(name);
            allow_missing(fs::remove_dir_all(&path))
                .map_err(|source| DataDirError::Io { path, source })?;
        }
        self.remove(&["underlay", "events", "tunnel.time", "hub.time", REPLICA_ADDRESSES])?;
        self.remove(&["cluster.redb", "advertise", "node.key", "seal.key", "tunnel.key", LEFT])
    }

    fn finish_forgetting(&self) -> Result<(), DataDirError> {
        if self.path.join(LEFT).exists() { self.forget_identity() } else { Ok(()) }
    }

    /// Removes these files in order, and skips missing ones.
    fn remove(&self, names: &[&str]) -> Result<(), DataDirError> {
        for name in names {
            let path = self.path.join(name);
            allow_missing(fs::remove_file(&path))
                .map_err(|source| DataDirError::Io { path, source })?;
        }
        self.sync()
    }

    /// Syncs the directory, which makes renames and removals durable.
    fn sync(&self) -> Result<(), DataDirError> {
        let synced = File::open(&self.path).and_then(|dir| dir.sync_all());
        synced.map_err(|source| DataDirError::Io { path: self.path.clone(), source })
    }

    fn key(&self, name: &str) -> Result<[u8; 32], DataDirError> {
        let Some(bytes) = self.read(name)? else {
            let key = rand::random::<[u8; 32]>();
            self.write(name, &key)?;
            return Ok(key);
        };
        let path = self.path.join(name);
        bytes.try_into().map_err(|bytes: Vec<u8>| DataDirError::Key { path, len: bytes.len() })
    }

    /// The content of a file; `None` if it is missing.
    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, DataDirError> {
        let path = self.path.join(name);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(DataDirError::Io { path, source }),
        }
    }

    /// Writes a file atomically.
    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), DataDirError> {
        let path = self.path.join(name);
        write_whole(&path, bytes).map_err(|source| DataDirError::Io { path, source })
    }
}

/// How the advertised address was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AdvertiseSetting {
    /// It was configured. An interface is resolved again at each start.
    Given(Advertise),
    /// It was detected, and is detected again when this host loses it.
    Found(IpAddr),
}

impl fmt::Display for AdvertiseSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Given(given) => write!(f, "{given}"),
            Self::Found(address) => write!(f, "{FOUND}{address}"),
        }
    }
}

impl FromStr for AdvertiseSetting {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        match text.strip_prefix(FOUND).and_then(|address| address.parse().ok()) {
            Some(address) => Ok(Self::Found(address)),
            None => text.parse().map(Self::Given),
        }
    }
}

/// The prefix of a detected address. The space distinguishes it from an interface name.
const FOUND: &str = "found ";

/// Creates `path` with `mode` if it is missing, and locks the file `lock` in it for the life of the
/// result.
///
/// # Errors
/// It cannot be created or written, or another process holds the lock.
pub(crate) fn lock_dir(path: &Path, mode: u32) -> Result<File, DataDirError> {
    let io_error = |source| DataDirError::Io { path: path.to_owned(), source };
    fs::create_dir_all(path).map_err(io_error)?;
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(io_error)?;
    let lock = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path.join("lock"))
        .map_err(io_error)?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(DataDirError::Locked { path: path.to_owned() }),
        Err(TryLockError::Error(source)) => Err(io_error(source)),
    }
}

/// Writes a file with mode 0600 atomically, by renaming a temporary file.
pub(crate) fn write_whole(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    match path.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

/// The temporary files that a crash in [`write_whole`] can leave.
const HALF_WRITTEN: [&str; 10] = [
    "events.new",
    "local.new",
    "underlay.new",
    "passport.new",
    "advertise.new",
    "node.new",
    "seal.new",
    "tunnel.new",
    "recovery.new",
    "replica-addresses.new",
];
/// The directory from which pruned containers are recreated.
pub(crate) const SAVED_CONTAINERS: &str = "containers";
/// The directory that names the replicas which start again after a shutdown.
pub(crate) const RUNNING_REPLICAS: &str = "running";
/// The file with the addresses that are reserved for replicas.
pub(crate) const REPLICA_ADDRESSES: &str = "replica-addresses";
const LEFT: &str = "passport.left";
/// The marker that a restore leaves for the agent.
pub(crate) const RESTORED: &str = "restored";
/// What to do when the file system fails.
pub(crate) const DISK_HINT: &str =
    "check that the data directory is writable by this user and has free space, and see dmesg";

/// An error in the data directory or the run directory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    /// A file system operation failed.
    #[error("cannot use {}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Another agent holds the lock.
    #[error("{} is in use by another overlayd agent", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// A key file of the wrong size.
    #[error("{} holds {len} bytes, but a key has 32", path.display())]
    Key {
        /// The file.
        path: PathBuf,
        /// Bytes found.
        len: usize,
    },
    /// The recovery key's file holds something else.
    #[error("{} does not hold a valid recovery key", path.display())]
    Recovery {
        /// The file.
        path: PathBuf,
    },
    /// The admission chain cannot be decoded.
    #[error("{} does not hold a valid admission chain", path.display())]
    InvalidAdmissionChain {
        /// The file.
        path: PathBuf,
        /// The decoder's error.
        source: wire::DecodeError,
    },
}

impl From<DataDirError> for Failure {
    fn from(error: DataDirError) -> Self {
        Self::internal(ErrorCode::Disk, &error).hint(match error {
            DataDirError::Key { .. } | DataDirError::InvalidAdmissionChain { .. } => {
                "restart the agent: it repairs damaged files when it starts"
            }
            _ => DISK_HINT,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_made_once_and_forgotten_on_demand() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(&temp.path().join("data")).expect("writable");
        let first = dir.identity().expect("keys").key.id();
        assert_eq!(dir.identity().expect("keys").key.id(), first);
        dir.forget_identity().expect("removable");
        assert_ne!(dir.identity().expect("keys").key.id(), first);
    }

    #[test]
    fn what_is_advertised_round_trips() {
        for text in ["eth0", "192.0.2.1", "eth0:7000", "found 192.0.2.1", "found fd00::1"] {
            assert_eq!(text.parse::<AdvertiseSetting>().expect("well formed").to_string(), text);
        }
        assert!("found nothing".parse::<AdvertiseSetting>().is_err());
    }

    #[test]
    fn a_crash_while_forgetting_leaves_no_half_of_a_member() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(temp.path()).expect("writable");
        let first = dir.identity().expect("keys").key.id();
        dir.store_admission_chain(&AdmissionChain(Vec::new())).expect("writable");
        let records = dir.cluster_db().expect("writable");
        // Simulate a crash right after the first step.
        fs::rename(temp.path().join("passport"), temp.path().join(LEFT)).expect("it is there");
        drop(dir);
        fs::write(temp.path().join("passport.new"), "half").expect("writable");

        let dir = DataDir::open(temp.path()).expect("writable");
        assert!(dir.admission_chain().expect("readable").is_none());
        assert!(!records.exists() && !temp.path().join(LEFT).exists());
        assert!(!temp.path().join("passport.new").exists());
        assert_ne!(dir.identity().expect("keys").key.id(), first);
    }

    #[test]
    fn a_cluster_that_was_never_entered_is_forgotten_without_the_keys() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(temp.path()).expect("writable");
        let id = dir.identity().expect("keys").key.id();
        dir.store_admission_chain(&AdmissionChain(Vec::new())).expect("writable");
        let records = dir.cluster_db().expect("writable");
        let mode = fs::metadata(&records).expect("it is there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        dir.forget_cluster().expect("removable");
        assert!(dir.admission_chain().expect("readable").is_none() && !records.exists());
        assert_eq!(dir.identity().expect("keys").key.id(), id);
    }

    #[test]
    fn a_recovery_key_that_lies_there_is_never_overwritten() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(temp.path()).expect("writable");
        let first = dir.own_recovery().expect("writable").id();
        dir.forget_identity().expect("removable");
        assert_eq!(dir.own_recovery().expect("readable").id(), first);
        fs::write(dir.recovery_key(), "something else").expect("writable");
        assert!(matches!(dir.own_recovery(), Err(DataDirError::Recovery { .. })));
    }

    #[test]
    fn a_second_agent_is_kept_out() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let _held = DataDir::open(temp.path()).expect("writable");
        assert!(matches!(DataDir::open(temp.path()), Err(DataDirError::Locked { .. })));
    }
}
