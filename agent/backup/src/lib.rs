//! Reads, verifies and writes backup files. The agent fills and restores them, and a client on any
//! machine can save them.

#![forbid(unsafe_code)]

mod format;

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use api::error::Failure;
use api::text::count;
use api::types::{BackupAnswer, Project};
use data_encoding::BASE64;
use gossip::{AdmissionChain, NodeKey, VerifiedChain};

use format::MAGIC;
pub use format::{FormatError, MAX_LEN, Payload, SavedProject, encode};

/// A backup whose checksum and identity are verified.
pub struct Backup {
    /// The node's identity and records.
    pub payload: Payload,
    /// The saved releases and secrets, if the backup includes them.
    pub projects: Vec<SavedProject>,
    /// The node and its cluster.
    pub owner: VerifiedChain,
}

impl Backup {
    /// Verifies the backup that an agent has sent.
    ///
    /// # Errors
    /// The backup is invalid, and so could not be restored later.
    pub fn from_answer(answer: &BackupAnswer) -> Result<Self, Failure> {
        let invalid = || Failure::new("the agent sent a backup that cannot be restored");
        let bytes = BASE64.decode(answer.base64.as_bytes()).map_err(|e| invalid().because(&e))?;
        Self::verify(&bytes).map_err(|error| {
            invalid().because(&error).hint("restart the agent: it checks its files when it starts")
        })
    }

    /// Reads and verifies a backup file.
    ///
    /// # Errors
    /// It cannot be read, is damaged or truncated, or is not a backup of a known version.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let refused = || Failure::new(format!("cannot restore {}", path.display()));
        let bytes = read_up_to(path, MAX_LEN + 1).map_err(|error| {
            refused().because(&error).hint("name a file that overlayd backup wrote, and use sudo")
        })?;
        Self::verify(&bytes).map_err(|error| {
            refused().because(&error).hint(match error {
                FormatError::Version { .. } => "restore it with the release that wrote it",
                FormatError::Foreign => "name a file that overlayd backup wrote; decompress or decrypt it first if you did either",
                _ => "use another copy, or an earlier backup",
            })
        })
    }

    /// Verifies the contents of a backup file.
    ///
    /// # Errors
    /// They are damaged, or are not a backup of a known version.
    pub fn verify(bytes: &[u8]) -> Result<Self, FormatError> {
        let (payload, projects) = format::decode(bytes)?;
        let key = NodeKey::from_seed(payload.node_key).public();
        let owner = AdmissionChain(payload.admission_chain.clone()).verify().ok();
        let owner = owner.filter(|owner| owner.key == key).ok_or(FormatError::Malformed)?;
        Ok(Self { payload, projects, owner })
    }

    /// Writes the backup to `path` with mode 0600, atomically. It replaces only an earlier backup
    /// or an empty file.
    ///
    /// # Errors
    /// Something else is at `path`, or the file cannot be written. What was at `path` is unchanged.
    pub fn save(&self, path: &Path) -> Result<(), Failure> {
        let refused = || Failure::new(format!("cannot write {}", path.display()));
        let bytes = encode(&self.payload, &self.projects)
            .map_err(|error| refused().because(&error).hint(TOO_LARGE_HINT))?;
        Self::verify(&bytes).map_err(|error| refused().because(&error))?;
        let unwritable = |error: io::Error| {
            refused().because(&error).hint("name a file in a writable directory with free space")
        };
        if let Ok(found) = fs::symlink_metadata(path) {
            let start = || read_up_to(path, MAGIC.len()).map_err(unwritable);
            if !found.is_file() || !MAGIC.starts_with(&start()?) {
                return Err(refused()
                    .because_of("it exists and is not an overlayd backup")
                    .hint("name a new file, or an earlier backup to replace"));
            }
        }
        let dir = path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
        let temporary = dir.join(format!(".overlayd-backup-{:016x}", rand::random::<u64>()));
        let write = || {
            let mut file =
                File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(&temporary, path)?;
            File::open(dir)?.sync_all()
        };
        write().map_err(|error| {
            // The temporary file may not exist.
            let _ = fs::remove_file(&temporary);
            unwritable(error)
        })
    }
}

/// Formats as what the backup holds.
impl fmt::Display for Backup {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (store, stacks): (Vec<_>, Vec<_>) =
            self.projects.iter().partition(|project| project.name == Project::STORE);
        let mut contents = vec![count(self.payload.records.len(), "record")];
        if !stacks.is_empty() {
            contents.push(count(
                stacks.iter().map(|stack| stack.releases.len()).sum::<usize>(),
                "release",
            ));
        }
        if !store.is_empty() {
            contents.push("secrets and configs".into());
        }
        let node = &self.payload.node_name;
        write!(
            formatter,
            "node {node} of cluster {} ({})",
            self.owner.genesis.name,
            contents.join(", ")
        )
    }
}

/// The remedy for releases that do not fit into a backup.
pub const TOO_LARGE_HINT: &str =
    "omit --with-releases, and copy /var/lib/overlayd-shared from a manager instead";

fn read_up_to(path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(limit as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}
