//! The recovery key of `node add --init`. Until the cluster exists, its file has a name that a
//! rerun of the command finds.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use api::error::Failure;
use deploy::{RecoveryStore, SshUrl};
use gossip::NodeKey;

use super::{
    RecoveryError, RecoveryKey, TemporaryKeyFile, decode_public, default_directory, encode_public,
    file_name,
};

/// The paths of a new cluster's key.
pub(crate) struct KeyFiles {
    directory: PathBuf,
    pending: PathBuf,
    /// The final path, if the user has chosen one.
    chosen: Option<PathBuf>,
}

const HINT: &str = "use --recovery-key to choose a new file in a writable directory";

impl KeyFiles {
    pub(crate) fn new(chosen: Option<&Path>, manager: &SshUrl) -> anyhow::Result<Self> {
        let chosen = chosen.map(std::path::absolute).transpose()?;
        let directory = match chosen.as_deref().and_then(Path::parent) {
            Some(directory) => directory.to_owned(),
            None => default_directory(std::env::var_os("HOME").map(Into::into)).map_err(unsaved)?,
        };
        let port = manager.port.map(|port| format!("-{port}")).unwrap_or_default();
        let pending = directory.join(format!("overlayd-recovery-{}{port}.pending", manager.host));
        Ok(Self { directory, pending, chosen })
    }

    fn save_new_key(&self) -> Result<TemporaryKeyFile, Failure> {
        RecoveryKey::generate().and_then(|key| key.save(&self.directory)).map_err(unsaved)
    }

    /// Reads the pending key. In a shared directory, another user could have put one there.
    fn read(&self) -> io::Result<NodeKey> {
        let metadata = self.pending.symlink_metadata()?;
        if metadata.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::other("it belongs to another user"));
        }
        let seed = decode_public(fs::read_to_string(&self.pending)?.trim());
        Ok(NodeKey::from_seed(seed.ok_or_else(|| io::Error::other("it holds no key"))?.0))
    }
}

impl RecoveryStore for KeyFiles {
    fn pending(&self) -> Option<&Path> {
        self.pending.exists().then_some(&self.pending)
    }

    fn check(&self) -> Result<(), Failure> {
        match self.chosen.as_ref().filter(|file| file.symlink_metadata().is_ok()) {
            Some(file) => {
                Err(Failure::new(format!("{} already exists", file.display())).hint(HINT))
            }
            None => self.save_new_key().map(drop),
        }
    }

    fn begin(&self) -> Result<String, Failure> {
        if !self.pending.exists() {
            self.save_new_key()?.name(&self.pending).map_err(unsaved)?;
        }
        let key = self.read().map_err(|error| {
            Failure::new(format!("cannot use the recovery key {}", self.pending.display()))
                .because(&error)
                .hint("move that file away, then run this command again")
        })?;
        Ok(encode_public(&key.public()))
    }

    fn discard(&self) {
        drop(TemporaryKeyFile { path: self.pending.clone(), kept: false });
    }

    fn finish(&self, cluster_id: &str) -> Result<PathBuf, Failure> {
        let default = self.directory.join(file_name(cluster_id));
        let file = TemporaryKeyFile { path: self.pending.clone(), kept: true };
        file.name(self.chosen.as_ref().unwrap_or(&default)).map_err(|error| {
            unsaved(error).hint("rename the key's file yourself, then run this command again")
        })
    }
}

fn unsaved(error: RecoveryError) -> Failure {
    Failure::new(error.to_string()).because_all(std::error::Error::source(&error)).hint(HINT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rerun_finds_the_key_and_overwrites_no_file() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let chosen = directory.path().join("key");
        let run = || KeyFiles::new(Some(&chosen), &"ssh://h1".parse().expect("valid"));
        run()?.check()?;
        assert_eq!(run()?.begin()?, run()?.begin()?);
        let key = fs::read(run()?.pending)?;

        fs::write(&chosen, "other")?;
        run()?.check().expect_err("the file exists");
        run()?.finish("cluster").expect_err("the file exists");
        assert_eq!(fs::read(&chosen)?, b"other");

        fs::remove_file(&chosen)?;
        assert_eq!(fs::read(run()?.finish("cluster")?)?, key);
        assert_eq!(fs::read_dir(directory.path())?.count(), 1);
        Ok(())
    }
}
