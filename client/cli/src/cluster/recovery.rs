//! The recovery key. It is generated with the cluster, overrides every manager, and should be
//! stored offline.
//!
//! Its file holds the seed in base32 (RFC 4648, section 6; lower case, no padding) and a newline.
//! The file is written before the cluster is created, and gets its final name once the cluster id
//! is known.

pub(super) mod pending;

use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use data_encoding::BASE32_NOPAD;
use gossip::{NodeKey, PublicKey};
use rand::TryRng;
use rand::rngs::SysRng;
use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;

/// A recovery key pair.
#[derive(Clone, Debug)]
pub struct RecoveryKey(NodeKey);

/// A saved key whose file has no final name yet; removed when dropped.
#[derive(Debug)]
pub struct TemporaryKeyFile {
    path: PathBuf,
    kept: bool,
}

/// Why a recovery key cannot be generated or saved.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The system has no randomness. Nothing was written.
    #[error("cannot get random bytes for the recovery key")]
    Random(#[source] rand::rngs::SysError),
    /// The user has no home directory. Nothing was written.
    #[error("no home directory to write the recovery key to")]
    Homeless,
    /// The file cannot be written. Nothing is left of it.
    #[error("cannot write the recovery key to {}", dir.display())]
    Write {
        /// The directory.
        dir: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The file cannot get its final name; the key stays where it is.
    #[error("the recovery key remains in {}: cannot rename it to {}", path.display(), name.display())]
    Name {
        /// The file's temporary path.
        path: PathBuf,
        /// The intended path.
        name: PathBuf,
        /// The system's error, usually that the file exists.
        source: io::Error,
    },
}

impl RecoveryKey {
    /// Generates a key pair.
    ///
    /// # Errors
    /// The system has no randomness.
    pub fn generate() -> Result<Self, RecoveryError> {
        let mut seed = [0; 32];
        SysRng.try_fill_bytes(&mut seed).map_err(RecoveryError::Random)?;
        Ok(Self(NodeKey::from_seed(seed)))
    }

    /// The public half.
    pub fn public(&self) -> PublicKey {
        self.0.public()
    }

    /// Writes the key to a new file in `dir`, mode 0600, and waits until it is on disk.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn save(&self, dir: &Path) -> Result<TemporaryKeyFile, RecoveryError> {
        let public = encode(&self.public().0);
        let path = dir.join(format!(".overlayd-recovery-{}.key", &public[..16]));
        let unnamed = TemporaryKeyFile { path, kept: false };
        let write = || {
            let mut options = std::fs::OpenOptions::new();
            let mut file = options.write(true).create_new(true).mode(0o600).open(&unnamed.path)?;
            writeln!(file, "{}", encode(self.0.seed()))?;
            file.sync_all()?;
            std::fs::File::open(dir)?.sync_all()
        };
        match write() {
            Ok(()) => Ok(unnamed),
            Err(source) => Err(RecoveryError::Write { dir: dir.to_owned(), source }),
        }
    }
}

impl TemporaryKeyFile {
    /// Gives the file its final name, without overwriting an existing file.
    ///
    /// # Errors
    /// A file already exists at `name`, or the key file cannot be renamed.
    pub fn name(mut self, name: &Path) -> Result<PathBuf, RecoveryError> {
        self.kept = true;
        match rename_new(&self.path, name) {
            Ok(()) => Ok(name.to_owned()),
            Err(source) => {
                let path = self.path.clone();
                let name = name.to_owned();
                Err(RecoveryError::Name { path, name, source })
            }
        }
    }

    /// Keeps the file under its temporary name, for when it is unknown whether the cluster was
    /// created.
    pub fn keep(mut self) -> PathBuf {
        self.kept = true;
        self.path.clone()
    }
}

impl Drop for TemporaryKeyFile {
    fn drop(&mut self) {
        if !self.kept {
            // The key belongs to no cluster, so a leftover file is harmless.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// The default directory for the key: the home directory, because the working directory may be a
/// repository.
///
/// # Errors
/// The user has no home directory.
pub fn default_directory(home: Option<PathBuf>) -> Result<PathBuf, RecoveryError> {
    home.filter(|home| home.is_absolute()).ok_or(RecoveryError::Homeless)
}

/// The usual name of the file, for a cluster's id.
pub fn file_name(cluster: &str) -> String {
    format!("overlayd-recovery-{}.key", cluster.get(..8).unwrap_or(cluster))
}

/// Encodes a public key for the API.
pub fn encode_public(key: &PublicKey) -> String {
    encode(&key.0)
}

/// Reads [`encode_public`]'s text.
pub fn decode_public(text: &str) -> Option<PublicKey> {
    let bytes = BASE32_NOPAD.decode(text.to_ascii_uppercase().as_bytes()).ok()?;
    bytes.try_into().ok().map(PublicKey)
}

fn encode(bytes: &[u8; 32]) -> String {
    BASE32_NOPAD.encode(bytes).to_ascii_lowercase()
}

fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // Some file systems do not support `RENAME_NOREPLACE`. A hard link also fails if the target
        // exists.
        Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => {
            std::fs::hard_link(from, to)?;
            std::fs::remove_file(from)
        }
        result => Ok(result?),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_saved_key_is_private_and_holds_the_seed() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let key = RecoveryKey::generate().expect("randomness");
        let name = dir.path().join(file_name("abcdefghijkl"));
        let path = key.save(dir.path()).expect("writable").name(&name).expect("a fresh name");

        assert_eq!(path.file_name().expect("a name"), "overlayd-recovery-abcdefgh.key");
        let mode = std::fs::metadata(&path).expect("the file").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let text = std::fs::read_to_string(&path).expect("the file");
        let seed = decode_public(text.trim()).expect("base32 of 32 bytes").0;
        assert_eq!(NodeKey::from_seed(seed).public(), key.public());
    }

    #[test]
    fn a_file_that_exists_is_never_overwritten() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let name = dir.path().join("taken");
        std::fs::write(&name, "mine").expect("writable");
        let key = RecoveryKey::generate().expect("randomness");
        let error = key.save(dir.path()).expect("writable").name(&name).expect_err("taken");

        assert_eq!(std::fs::read_to_string(&name).expect("the file"), "mine");
        let RecoveryError::Name { path, .. } = error else { panic!("{error:?}") };
        assert!(path.exists(), "the key must not be lost");
    }

    #[test]
    fn a_key_without_a_cluster_leaves_nothing() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        drop(RecoveryKey::generate().expect("randomness").save(dir.path()).expect("writable"));
        assert_eq!(std::fs::read_dir(dir.path()).expect("the directory").count(), 0);
    }

    #[test]
    fn a_public_key_survives_the_api() {
        let public = RecoveryKey::generate().expect("randomness").public();
        assert_eq!(decode_public(&encode_public(&public)), Some(public));
        assert_eq!(decode_public("abc"), None);
    }
}
