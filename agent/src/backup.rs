//! Backup and restore of one node: its identity, and its copy of the cluster's records.
//!
//! A backup leaves out `local`, which describes the sandboxes that run now: a restore keeps the
//! host's current file. It also leaves out `tunnel.key`, so that a restore cannot undo a key
//! rotation, and the recovery key, which belongs offline.

use std::path::{Path, PathBuf};

use api::error::Failure;
use api::types::BackupAnswer;
pub use backup_file::Backup;
use backup_file::{Payload, encode};
use codes::ErrorCode;
use data_encoding::BASE64;
use gossip::net::{Snapshot, unix_ms, write_database};
use gossip::{AdmissionChain, wire};

use crate::cluster::joined::{EMPTY_LOG_HINT, Joined};
pub use crate::storage::data_dir::remove_copies;
use crate::storage::data_dir::{
    AdvertiseSetting, DISK_HINT, DataDir, DataDirError, RESTORED, write_whole,
};
use crate::storage::shared_directory;

/// Makes a backup of a running node.
///
/// # Errors
/// The node has not recovered its own records yet, or its files cannot be read.
pub(crate) async fn create(data_dir: &DataDir, joined: &Joined) -> Result<BackupAnswer, Failure> {
    // Read the files before taking the snapshot. If the snapshot then succeeds, gossip is still
    // running, so the files belong to this membership.
    let chain = data_dir.admission_chain()?;
    let identity = data_dir.identity()?;
    let snapshot = joined.gossip.snapshot().await;
    let (Some(chain), Some(snapshot)) = (chain, snapshot) else {
        return Err(Failure::unavailable(
            ErrorCode::Ending,
            "this node is leaving or changing its address",
        )
        .hint("overlayd status"));
    };
    if !snapshot.has_log_of(joined.id) {
        let message = "nothing to back up: the database holds none of this node's records";
        return Err(Failure::conflict(ErrorCode::EmptyLog, message).hint(EMPTY_LOG_HINT));
    }
    let payload = Payload {
        created_unix_ms: unix_ms(),
        node_name: joined.state().node_name(joined.id),
        node_key: *identity.key.seed(),
        seal_key: *identity.seal.as_bytes(),
        advertise: data_dir.advertised().map(|advertised| advertised.to_string()),
        admission_chain: chain.0,
        records: snapshot.records,
        peer_addresses: snapshot.addresses,
    };
    let bytes = encode(&payload, &[]).map_err(|error| {
        Failure::conflict(ErrorCode::BackupTooLarge, "cannot make the backup")
            .because(&error)
            .hint("stop the agent and copy its data directory")
    })?;
    Ok(BackupAnswer { base64: BASE64.encode(&bytes) })
}

/// The seconds since a backup was made, by this host's clock.
pub fn age_seconds(backup: &Backup) -> u64 {
    unix_ms().saturating_sub(backup.payload.created_unix_ms) / 1000
}

/// The address that a backup's node advertises, unless it has detected that address.
pub fn configured_address(backup: &Backup) -> Option<&str> {
    let advertised = backup.payload.advertise.as_deref();
    advertised.filter(|text| matches!(text.parse(), Ok(AdvertiseSetting::Given(_))))
}

/// Restores the node into a data directory. Returns the directory that holds the replaced
/// files, if there were any.
///
/// # Errors
/// An agent runs, the directory belongs to another node, or it cannot be written.
pub fn restore(backup: &Backup, data_dir: &Path) -> Result<Option<PathBuf>, Failure> {
    let dir = DataDir::open(data_dir).map_err(|error| match error {
        DataDirError::Locked { .. } => Failure::new("cannot restore while the agent runs")
            .because(&error)
            .hint("stop it first: systemctl stop overlayd; running containers keep their traffic"),
        error => Failure::from(error),
    })?;
    if is_foreign_to(backup, &dir)? {
        let node = &backup.payload.node_name;
        let cluster = &backup.owner.genesis.name;
        return Err(Failure::new(format!("{} belongs to another node", data_dir.display()))
                .because_of(format!("the backup is of node {node} in cluster {cluster}"))
                .hint("restore this host's own backup; to give up its identity, run overlayd teardown --purge first"));
    }
    // The records name these files, so they come first.
    let shared = shared_directory::path(data_dir);
    for project in &backup.projects {
        shared_directory::restore(&shared, &backup.payload.node_name, project).map_err(
            |error| {
                Failure::new(format!("cannot write the releases to {}", shared.display()))
                    .because(&error)
                    .hint(DISK_HINT)
            },
        )?;
    }
    dir.replace(|new| write_files(backup, new))
}

/// Whether the directory holds another cluster member. A node key without an admission chain is
/// not a member.
fn is_foreign_to(backup: &Backup, dir: &DataDir) -> Result<bool, DataDirError> {
    let chain = match dir.admission_chain() {
        Ok(None) => return Ok(false),
        Ok(Some(chain)) => chain.verify().ok(),
        Err(DataDirError::InvalidAdmissionChain { .. }) => None,
        Err(error) => return Err(error),
    };
    Ok(match chain {
        Some(own) => (own.cluster, own.key) != (backup.owner.cluster, backup.owner.key),
        None => dir.stored_node_key()?.is_some_and(|key| key.public() != backup.owner.key),
    })
}

fn write_files(backup: &Backup, dir: &Path) -> Result<(), Failure> {
    let payload = &backup.payload;
    let mut files = vec![
        ("node.key", payload.node_key.to_vec()),
        ("seal.key", payload.seal_key.to_vec()),
        ("passport", wire::encode(&AdmissionChain(payload.admission_chain.clone()))),
        (RESTORED, Vec::new()),
        // Clear the saved underlay addresses, because they may belong to another node.
        ("underlay", Vec::new()),
    ];
    files.extend(
        payload.advertise.iter().map(|advertise| ("advertise", format!("{advertise}\n").into())),
    );
    for (name, bytes) in files {
        let path = dir.join(name);
        write_whole(&path, &bytes).map_err(|source| DataDirError::Io { path, source })?;
    }
    let records = payload.records.clone();
    let addresses = payload.peer_addresses.clone();
    let snapshot = Snapshot { records, addresses };
    write_database(&dir.join("cluster.redb"), backup.owner.cluster, &snapshot)
        .map_err(|error| Failure::internal(ErrorCode::Disk, &error).hint(DISK_HINT))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use gossip::net::{Identity, read_database};
    use gossip::{NodeKey, SealKey};

    use super::*;
    use crate::storage::data_dir::testing::member;

    fn backup(seed: u8) -> Backup {
        let (node_key, seal_key) = ([seed; 32], [9; 32]);
        let (key, seal) = (NodeKey::from_seed(node_key), SealKey::from_bytes(seal_key));
        let (_, chain, snapshot) = member(&Identity { key, seal });
        let payload = Payload {
            created_unix_ms: 7,
            node_name: format!("h{seed}"),
            node_key,
            seal_key,
            advertise: Some("eth0".into()),
            admission_chain: chain.0,
            records: snapshot.records,
            peer_addresses: snapshot.addresses,
        };
        Backup::verify(&encode(&payload, &[]).expect("small")).expect("valid")
    }

    #[test]
    fn a_restore_keeps_what_it_replaces_and_leaves_local_alone() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let (data, backup) = (temp.path(), backup(1));
        // An agent has started here and made keys, but has not joined.
        let fresh = DataDir::open(data).expect("writable").identity().expect("keys");
        fs::write(data.join("local"), "sandboxes").expect("writable");

        let kept = restore(&backup, data).expect("restored").expect("keys were replaced");
        assert_eq!(fs::read(kept.join("node.key")).expect("kept"), fresh.key.seed());
        assert_eq!(fs::read(data.join("local")).expect("untouched"), b"sandboxes");
        let (_, snapshot) = read_database(&data.join("cluster.redb")).expect("intact");
        assert_eq!(snapshot.records, backup.payload.records);
        assert_eq!(snapshot.addresses, backup.payload.peer_addresses);
        let dir = DataDir::open(data).expect("writable");
        assert_eq!(
            dir.repair().expect("intact").expect("a member").0,
            backup.payload.admission_chain
        );
        assert!(restore(&backup, data).is_err(), "the directory is locked");
        drop(dir);
        assert_eq!(restore(&backup, data).expect("restored again"), Some(data.join("replaced.2")));
    }

    #[test]
    fn a_backup_written_by_release_0_2_0_is_restored() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let backup = Backup::verify(include_bytes!("backup/v1.backup")).expect("valid");
        assert_eq!(
            (&*backup.payload.node_name, configured_address(&backup)),
            ("n2", Some("192.0.2.2"))
        );
        restore(&backup, temp.path()).expect("restored");

        let chain = DataDir::open(temp.path()).expect("writable").repair().expect("intact");
        let genesis = chain.expect("a member").0.remove(0);
        let (_, snapshot) = read_database(&temp.path().join("cluster.redb")).expect("intact");
        let store = gossip::Store::load(genesis, snapshot.records).expect("a cluster");
        assert!(store.logs().all(|(_, log)| log.is_complete()));
        let state = gossip::view::derive(&store);
        let networks: Vec<_> =
            state.networks.values().map(|network| &*network.settings.name).collect();
        assert_eq!((state.nodes.len(), networks), (2, vec!["app"]));
    }

    #[test]
    fn another_members_directory_is_refused() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        assert_eq!(restore(&backup(1), temp.path()).expect("restored"), None);
        for _ in ["with its passport", "with a damaged one"] {
            let failure = restore(&backup(2), temp.path()).expect_err("another node");
            assert!(failure.message.ends_with("belongs to another node"), "{failure}");
            assert_eq!(fs::read(temp.path().join("node.key")).expect("unchanged"), [1; 32]);
            fs::write(temp.path().join("passport"), "damaged").expect("writable");
        }
        restore(&backup(1), temp.path()).expect("its own backup");
    }

    #[test]
    fn saving_replaces_only_a_backup() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let [path, other, link] = ["backup", "other", "link"].map(|name| temp.path().join(name));
        fs::write(&path, "").expect("writable");
        for seed in [1, 2] {
            backup(seed).save(&path).expect("writable");
            assert_eq!(Backup::read(&path).expect("valid").payload.node_name, format!("h{seed}"));
        }
        assert_eq!(fs::metadata(&path).expect("written").permissions().mode() & 0o777, 0o600);
        fs::write(&other, "notes").expect("writable");
        std::os::unix::fs::symlink(&path, &link).expect("writable");
        for taken in [&other, &link, &temp.path().join("new/")] {
            assert!(backup(1).save(taken).is_err(), "{}", taken.display());
        }
        assert_eq!(fs::read(&other).expect("unchanged"), b"notes");
        assert_eq!(fs::read_dir(temp.path()).expect("readable").count(), 3, "no temporary file");
    }
}
