//! Inspects and writes a host's copies of [seeds](crate::model::SeedSource). The output may come
//! from an untrusted worker.

use std::collections::BTreeSet;
use std::io;
use std::time::SystemTime;

use api::error::Failure;
use serde_json::json;

use super::Host;
use super::operation::HostOperation;
use crate::files::MAX_BYTES;
use crate::model::{Digests, Inode, Presence, SeedCopy, SeedRecord, sha256};

/// The directory of the records, in the project's state.
const RECORDS: &str = "seeds";

impl Host {
    pub(crate) async fn inspect_seed(&self, path: &str) -> Result<SeedCopy, Failure> {
        let record = self.state_path(&format!("{RECORDS}/{}", sha256(path.as_bytes())));
        let inspect = HostOperation::InspectSeed { path: path.to_owned(), record };
        let output = self.shell.query(&inspect).await;
        let output = output.map_err(self.cannot(&format!("inspect {path}")))?;
        let mut lines = output.lines();
        let presence = match lines.next() {
            Some("missing") => Presence::Missing,
            Some("empty") => Presence::Empty,
            _ => Presence::Content,
        };
        let mut stat = lines.next().unwrap_or_default().split(' ');
        let number = stat.next().and_then(|word| word.parse().ok());
        let born_unix_seconds = stat.next().and_then(parse_time);
        Ok(SeedCopy {
            presence,
            inode: number.map(|number| Inode { number, born_unix_seconds }),
            record: serde_json::from_str(lines.next().unwrap_or_default()).unwrap_or_default(),
        })
    }

    /// The digests at those of the `suffixes` of `path` that exist. What is no readable file gets a
    /// text that equals no digest.
    pub(crate) async fn digest_files(
        &self,
        path: &str,
        suffixes: BTreeSet<String>,
    ) -> Result<Digests, Failure> {
        if suffixes.is_empty() {
            return Ok(Digests::new());
        }
        let input = path_list(path, &suffixes);
        let output = self.shell.run(&HostOperation::DigestFiles, input.as_bytes()).await;
        let output = output.map_err(self.cannot(&format!("compare {path}")))?;
        let words = output.lines().map(|line| line.split(' ').next().unwrap_or(line).to_owned());
        let mut found: Digests =
            suffixes.into_iter().zip(words).filter(|(_, word)| word != "absent").collect();
        // A single file may be private to its service.
        if let Some(word) = found.get_mut("").filter(|word| *word == "other")
            && let Ok(content) = self.read_copy(path).await
        {
            *word = sha256(&content);
        }
        Ok(found)
    }

    /// When one of the `suffixes` of `path` was last created or written, by the host's clock. A change
    /// of the owner or the mode is no write.
    pub(crate) async fn last_write_unix_seconds(
        &self,
        path: &str,
        suffixes: &BTreeSet<String>,
    ) -> Result<Option<i64>, Failure> {
        let input = path_list(path, suffixes);
        let output = self.shell.run(&HostOperation::FindLastWrite, input.as_bytes()).await;
        let output = output.map_err(self.cannot(&format!("inspect {path}")))?;
        Ok(parse_time(output.trim()))
    }

    /// The latest `ctime` among the `suffixes` of `path`.
    pub(crate) async fn last_change(
        &self,
        path: &str,
        suffixes: &BTreeSet<String>,
    ) -> Result<Option<SystemTime>, Failure> {
        let input = path_list(path, suffixes);
        let output = self.shell.run(&HostOperation::FindLastChange, input.as_bytes()).await;
        let output = output.map_err(self.cannot(&format!("inspect {path}")))?;
        Ok(humantime::parse_rfc3339_weak(output.trim().trim_end_matches(" +0000")).ok())
    }

    pub(crate) async fn record_seed(&self, path: &str, record: &SeedRecord) -> Result<(), Failure> {
        let text = json!(record).to_string();
        let write = HostOperation::WriteSeedRecord {
            directory: self.state_path(RECORDS),
            name: sha256(path.as_bytes()),
            size: text.len(),
        };
        self.change(&write, text.as_bytes()).await.map_err(self.cannot(&format!("record {path}")))
    }

    /// Creates a file, unless the host has one at `path`. Without an `owner`, it is the SSH user's.
    pub(crate) async fn create_file(
        &self,
        path: &str,
        content: &[u8],
        mode: u32,
        owner: Option<(u32, u32)>,
    ) -> Result<(), Failure> {
        let seed = HostOperation::Seed {
            path: path.to_owned(),
            size: content.len(),
            mode: format!("{mode:o}"),
            owner: owner.map(|(user, group)| format!("{user}:{group}")).unwrap_or_default(),
        };
        self.change(&seed, content).await.map_err(self.cannot(&format!("create {path}")))
    }

    /// Replaces the content of a file, and fails if that is neither `old` nor `new`.
    pub(crate) async fn replace_file(
        &self,
        path: &str,
        old: &[u8],
        new: &[u8],
    ) -> Result<(), Failure> {
        let replace = HostOperation::ReplaceFile {
            path: path.to_owned(),
            size: new.len(),
            old: sha256(old),
            new: sha256(new),
        };
        self.change(&replace, new).await.map_err(self.cannot(&format!("update {path}")))
    }

    /// Reads a file, which must have the SHA-256 `digest`.
    pub(crate) async fn read_seed(&self, path: &str, digest: &str) -> Result<Vec<u8>, Failure> {
        let content = self.read_copy(path).await.and_then(|content| {
            if sha256(&content) != digest {
                return Err(io::Error::other("it has changed on this host meanwhile"));
            }
            Ok(content)
        });
        content.map_err(self.cannot(&format!("read {path}")))
    }

    async fn read_copy(&self, path: &str) -> io::Result<Vec<u8>> {
        self.read_file(HostOperation::ReadFile { path: path.to_owned() }, MAX_BYTES).await
    }
}

fn path_list(path: &str, suffixes: &BTreeSet<String>) -> String {
    suffixes.iter().map(|suffix| format!("{path}{suffix}\0")).collect()
}

/// `stat` prints 0 or a letter for an unknown time.
fn parse_time(word: &str) -> Option<i64> {
    word.parse().ok().filter(|time| *time > 0)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt as _;
    use std::time::Duration;

    use super::*;
    use crate::files::seeds::change_time;

    #[tokio::test]
    async fn only_an_unchanged_file_is_replaced_and_it_keeps_its_inode() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let base = directory.path().display().to_string();
        let path = format!("{base}/it's a file");
        let host = Host::stub("h1", true);
        let replace = |old: &str| HostOperation::ReplaceFile {
            path: path.clone(),
            size: 3,
            old: sha256(old.as_bytes()),
            new: sha256(b"new"),
        };
        fs::write(&path, "longer")?;
        let inode = fs::metadata(&path)?.ino();
        assert!(host.shell.run(&replace("other"), b"new").await.is_err());
        assert!(host.shell.run(&replace("longer"), b"n").await.is_err());
        assert_eq!(fs::read_to_string(&path)?, "longer");

        host.shell.run(&replace("longer"), b"new").await?;
        let copy = host.inspect_seed(&path).await.expect("a copy");
        assert_eq!(copy.presence, Presence::Content);
        assert_eq!(copy.inode.map(|found| found.number), Some(inode));
        let suffixes = ["", "/absent", "/it's a file"].map(String::from).into();
        let written = host.last_write_unix_seconds(&base, &suffixes).await.expect("a time");
        assert_eq!(written, Some(fs::metadata(&path)?.mtime().max(fs::metadata(&base)?.mtime())));
        let absent = ["/absent".to_owned()].into();
        assert_eq!(host.last_write_unix_seconds(&base, &absent).await.expect("no time"), None);
        assert_eq!(host.last_change(&base, &absent).await.expect("no time"), None);
        let changed = host.last_change(&base, &suffixes).await.expect("a time");
        assert_eq!(changed, change_time(path.as_ref()).max(change_time(directory.path())));
        let found = host.digest_files(&base, suffixes).await.expect("digests");
        assert_eq!(Vec::from_iter(found.into_values()), ["other".to_owned(), sha256(b"new")]);
        assert_eq!(fs::read_dir(&base)?.count(), 1);

        // Another host's clock may have set the time of a copied file.
        fs::File::open(&path)?.set_modified(SystemTime::now() + Duration::from_hours(1))?;
        let written = host.last_write_unix_seconds(&path, &[String::new()].into()).await;
        assert_eq!(written.expect("a time"), Some(fs::metadata(&path)?.ctime()));
        Ok(())
    }
}
