//! The check of the data directory when the agent starts. A damaged file is kept as `NAME.damaged`
//! and replaced where that is safe.
//!
//! | damaged or missing | of a cluster member |
//! |---|---|
//! | `node.key` | The agent does not start: a new key would be another node. |
//! | `passport` | Rebuilt from `cluster.redb`. |
//! | `seal.key`, `tunnel.key` | A new key, which the node announces to its peers. |
//! | `advertise` | The address comes from the configuration or the routes. |
//!
//! `cluster.redb` and `local` are checked by the code that opens them.

use std::fs;
use std::path::PathBuf;

use api::error::{Chain, Failure};
use gossip::net::{keep_damaged, read_database};
use gossip::{AdmissionChain, NodeKey};
use tracing::warn;

use super::{DataDir, DataDirError};

impl DataDir {
    /// Repairs what can be repaired. Returns the admission chain, if this node belongs to a
    /// cluster.
    ///
    /// # Errors
    /// The identity of a member is lost, or the file system fails.
    pub(crate) fn repair(&self) -> Result<Option<AdmissionChain>, Failure> {
        let admission_chain = self.repair_identity()?;
        for name in ["node.key", "seal.key", "tunnel.key"] {
            if self.read(name)?.is_some_and(|key| key.len() != 32) {
                self.set_aside(name, "a new key replaces it")?;
            }
        }
        if self.read("advertise")?.is_some() && self.advertised().is_none() {
            let outcome = "the address now comes from --advertise or from the routes; check it with overlayd node ls";
            self.set_aside("advertise", outcome)?;
        }
        Ok(admission_chain)
    }

    /// The damaged files that were kept, in order of name.
    pub(crate) fn damaged_files(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let damaged = entries.filter(|entry| is_damaged_copy(&entry.file_name().to_string_lossy()));
        let mut paths: Vec<_> = damaged.map(|entry| entry.path()).collect();
        paths.sort();
        paths
    }

    /// The key in `node.key`, if the file holds one.
    pub(crate) fn stored_node_key(&self) -> Result<Option<NodeKey>, DataDirError> {
        Ok(self.read("node.key")?.and_then(|seed| seed.try_into().ok()).map(NodeKey::from_seed))
    }

    fn repair_identity(&self) -> Result<Option<AdmissionChain>, Failure> {
        let key = self.stored_node_key()?;
        let (stored, is_damaged) = match self.admission_chain() {
            Ok(stored) => (stored, false),
            Err(DataDirError::InvalidAdmissionChain { .. }) => (None, true),
            Err(error) => return Err(error.into()),
        };
        let verified = stored.as_ref().map(AdmissionChain::verify);
        if let Some(Ok(verified)) = verified {
            return if key.is_some_and(|key| key.public() == verified.key) {
                Ok(stored)
            } else {
                Err(self.lost_key())
            };
        }
        let is_damaged = is_damaged || verified.is_some();
        match key.as_ref().and_then(|key| self.rebuild_admission_chain(key)) {
            Some(admission_chain) => {
                if is_damaged {
                    self.set_aside("passport", "it is rebuilt from the database")?;
                } else {
                    warn!("the admission chain file is missing; rebuilding it from the database");
                }
                self.store_admission_chain(&admission_chain)?;
                Ok(Some(admission_chain))
            }
            None if !is_damaged => Ok(None),
            None if key.is_none() => Err(self.lost_key()),
            None => {
                let path = self.path.join("passport");
                Err(Failure::new(format!("{} is damaged", path.display()))
                    .because_of("the database does not hold this node's admission chain either")
                    .hint(format!(
                        "overlayd restore FILE; without a backup, move {} away, start the agent and join again: the node keeps its identity",
                        path.display()
                    )))
            }
        }
    }

    /// The admission chain of `key`, if the database shows that the node has run as a member.
    fn rebuild_admission_chain(&self, key: &NodeKey) -> Option<AdmissionChain> {
        let path = self.path.join("cluster.redb");
        if !path.exists() {
            return None;
        }
        let (cluster, snapshot) = read_database(&path)
            .inspect_err(|error| warn!(error = %Chain(error), "cannot read the database"))
            .ok()?;
        snapshot.admission_chain_of(cluster, key.id()).filter(|_| snapshot.has_log_of(key.id()))
    }

    fn lost_key(&self) -> Failure {
        let path = self.path.join("node.key");
        let state = if path.exists() { "does not hold this node's key" } else { "is missing" };
        Failure::new(format!("{} {state}", path.display()))
            .because_of("the key is this node's identity in its cluster, and no peer has a copy")
            .hint("overlayd restore FILE; without a backup: overlayd teardown --purge, join as a new node, and remove the old one with overlayd node rm")
    }

    fn set_aside(&self, name: &str, outcome: &str) -> Result<(), DataDirError> {
        let path = self.path.join(name);
        let kept = keep_damaged(&path).map_err(|source| DataDirError::Io { path, source })?;
        warn!(kept = %kept.display(), "{name} is damaged; {outcome}");
        Ok(())
    }
}

/// Whether a file name is that of a kept copy of a damaged file.
pub(super) fn is_damaged_copy(name: &str) -> bool {
    name.split_once(".damaged").is_some_and(|(original, _)| REPLACEABLE.contains(&original))
}

/// The files that are kept as `NAME.damaged` when they are found damaged.
const REPLACEABLE: [&str; 8] = [
    "cluster.redb",
    "passport",
    "advertise",
    "node.key",
    "seal.key",
    "tunnel.key",
    "local",
    "local.redb",
];

#[cfg(test)]
mod tests {
    use gossip::net::write_database;

    use super::*;
    use crate::storage::data_dir::testing::member;

    /// The data directory of a member, with its database.
    fn data_dir() -> (tempfile::TempDir, DataDir, AdmissionChain) {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(temp.path()).expect("writable");
        let identity = dir.identity().expect("keys");
        dir.tunnel_key().expect("a key");
        let (cluster, admission_chain, snapshot) = member(&identity);
        dir.store_admission_chain(&admission_chain).expect("writable");
        write_database(&temp.path().join("cluster.redb"), cluster, &snapshot).expect("writable");
        (temp, dir, admission_chain)
    }

    #[test]
    fn a_member_never_gets_a_new_node_key() {
        let (temp, dir, _) = data_dir();
        let path = temp.path().join("node.key");
        for content in [Some(vec![]), Some(vec![1; 31]), Some(vec![1; 32]), None] {
            match &content {
                Some(bytes) => fs::write(&path, bytes).expect("writable"),
                None => fs::remove_file(&path).expect("removable"),
            }
            let failure = dir.repair().expect_err("the identity is lost");
            assert!(failure.message.contains("node.key"), "{failure}");
            assert!(failure.hint.is_some_and(|hint| hint.contains("overlayd restore")));
            assert_eq!(fs::read(&path).ok(), content);
        }
        assert!(dir.identity().is_err() && !path.exists());
    }

    #[test]
    fn a_host_without_a_cluster_replaces_a_damaged_node_key() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(temp.path()).expect("writable");
        fs::write(temp.path().join("node.key"), "short").expect("writable");
        assert_eq!(dir.repair().expect("no identity to lose"), None);
        dir.identity().expect("a new key");
        assert_eq!(dir.damaged_files(), [temp.path().join("node.key.damaged")]);
    }

    #[test]
    fn the_admission_chain_is_rebuilt_from_the_database() {
        let (temp, dir, admission_chain) = data_dir();
        let path = temp.path().join("passport");
        let whole = fs::read(&path).expect("written");
        let mut flipped = whole.clone();
        *flipped.last_mut().expect("not empty") ^= 1;
        for damaged in [Vec::new(), whole[..40].to_vec(), flipped] {
            fs::write(&path, damaged).expect("writable");
            assert_eq!(dir.repair().expect("rebuilt").as_ref(), Some(&admission_chain));
            assert_eq!(fs::read(&path).expect("written"), whole);
        }
        fs::remove_file(&path).expect("removable");
        assert_eq!(dir.repair().expect("rebuilt"), Some(admission_chain));
        assert_eq!(dir.damaged_files().len(), 3);

        fs::write(&path, "damaged").expect("writable");
        fs::write(temp.path().join("cluster.redb"), "damaged too").expect("writable");
        let failure = dir.repair().expect_err("nothing to rebuild it from");
        assert!(failure.hint.is_some_and(|hint| hint.contains("join again")));
        assert_eq!(fs::read(&path).expect("left in place"), b"damaged");
    }

    #[test]
    fn other_damaged_files_are_kept_and_replaced() {
        let (temp, dir, _) = data_dir();
        let id = dir.identity().expect("keys").key.id();
        // The last one is a truncated "192.0.2.12\n".
        for (name, text) in [("seal.key", ""), ("tunnel.key", "short"), ("advertise", "192.0.2.1")]
        {
            fs::write(temp.path().join(name), text).expect("writable");
            assert!(dir.repair().expect("repaired").is_some());
            let kept = temp.path().join(format!("{name}.damaged"));
            assert_eq!(fs::read_to_string(kept).expect("kept"), text);
        }
        assert_eq!(dir.identity().expect("keys").key.id(), id);
        dir.tunnel_key().expect("a new key");
        assert_eq!(dir.advertised(), None);
    }
}
