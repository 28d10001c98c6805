//! The database: records, and the verified addresses of peers.
//!
//! One thread owns the database. It commits all queued changes in one transaction, so many writers
//! share the cost of one flush.
//!
//! If the disk is full, the changes stay in memory, and each later flush tries to commit them.

mod damage;
mod error;
mod file;
mod headroom;
mod pending;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};
use types::{ClusterId, NodeId};

use super::snapshot::Snapshot;
use crate::record::{Record, RecordKey};
pub use damage::keep_damaged;
pub use error::DiskError;
use error::io_error;
use file::{File, create_private};
pub use file::{read_database, write_database};
use pending::{Change, Pending};

/// A handle to the database thread. Dropping it closes the database after the queued writes.
#[derive(Debug)]
pub(super) struct Disk {
    sender: mpsc::UnboundedSender<Request>,
    /// Whether changes wait for free space.
    pub(super) is_full: Arc<AtomicBool>,
    failure: oneshot::Receiver<DiskError>,
    thread: Option<std::thread::JoinHandle<()>>,
}

enum Request {
    Change(Change),
    Flush(oneshot::Sender<bool>),
}

impl Disk {
    /// Opens or creates the database, reads all of it, and starts the thread. A damaged file is
    /// kept under another name, and an empty database takes its place.
    pub(super) fn open(path: &Path, cluster: ClusterId) -> Result<(Self, Snapshot), DiskError> {
        let (file, saved) = match File::load(path, cluster) {
            Err(error) if error.is_damage() => {
                let kept = keep_damaged(path).map_err(|error| io_error(path, error))?;
                let error = &error as &dyn std::error::Error;
                warn!(error, kept = %kept.display(), "the database is damaged; starting with an empty one");
                create_private(path)?;
                File::load(path, cluster)?
            }
            loaded => loaded?,
        };
        let (sender, receiver) = mpsc::unbounded_channel();
        let (failed, failure) = oneshot::channel();
        let is_full = Arc::new(AtomicBool::new(false));
        let reported = is_full.clone();
        let thread = std::thread::Builder::new()
            .name("gossip-disk".into())
            .spawn(move || {
                if let Err(error) = serve(file, receiver, &reported) {
                    // The actor may have stopped already.
                    let _ = failed.send(error);
                }
            })
            .map_err(|error| io_error(path, error))?;
        Ok((Self { sender, is_full, failure, thread: Some(thread) }, saved))
    }

    /// Writes records in the background. Each replaces the record at its key.
    pub(super) fn write(&self, records: Vec<Record>) {
        self.send(Change::Records(records));
    }

    /// Deletes the records at these keys.
    pub(super) fn forget(&self, keys: Vec<(NodeId, RecordKey)>) {
        self.send(Change::ForgetRecords(keys));
    }

    /// Remembers that `node` proved `address`.
    pub(super) fn remember(&self, node: NodeId, address: IpAddr, unix_ms: u64) {
        self.send(Change::Address { node, address, unix_ms });
    }

    /// Forgets one address of a node.
    pub(super) fn forget_address(&self, node: NodeId, address: IpAddr) {
        self.send(Change::ForgetAddress { node, address });
    }

    /// Forgets the addresses of a node.
    pub(super) fn forget_addresses(&self, node: NodeId) {
        self.send(Change::ForgetAddresses(node));
    }

    /// Resolves when nothing can be written any more, with the reason. Cancel-safe.
    pub(super) async fn failed(&mut self) -> DiskError {
        (&mut self.failure).await.unwrap_or(DiskError::Ended)
    }

    /// Returns a receiver that gets `true` when all earlier changes are durable, or `false` if the
    /// disk is full. It gets no value if the disk fails: see [`failed`](Self::failed).
    pub(super) fn flush(&self) -> oneshot::Receiver<bool> {
        let (sender, receiver) = oneshot::channel();
        let _ = self.sender.send(Request::Flush(sender));
        receiver
    }

    /// Queues a change. If the thread has exited, [`failed`](Self::failed) reports it.
    fn send(&self, change: Change) {
        let _ = self.sender.send(Request::Change(change));
    }
}

impl Drop for Disk {
    /// Waits until the file is closed, so that it can be reopened at once.
    fn drop(&mut self) {
        self.sender = mpsc::unbounded_channel().0;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Commits changes until the channel is closed and drained, or a commit fails for another
/// reason than a full disk.
fn serve(
    file: File,
    mut requests: mpsc::UnboundedReceiver<Request>,
    is_full: &AtomicBool,
) -> Result<(), DiskError> {
    let path = file.path.clone();
    // The file is closed while the disk is full, because redb must be reopened after an error.
    let mut open = Some(file);
    let mut pending = Pending::default();
    while let Some(first) = requests.blocking_recv() {
        let queued = std::iter::from_fn(|| requests.try_recv().ok());
        let mut flushes = Vec::new();
        for request in std::iter::once(first).chain(queued).take(MAX_BATCH) {
            match request {
                Request::Change(change) => pending.add(change),
                Request::Flush(flush) if pending.is_empty() => _ = flush.send(true),
                Request::Flush(flush) => flushes.push(flush),
            }
        }
        let was_full = open.is_none();
        if pending.is_empty() || (was_full && flushes.is_empty()) {
            continue;
        }
        let file = open.take().map_or_else(|| File::open_existing(&path), Ok);
        match file.and_then(|file| file.commit(&pending).map(|()| file)) {
            Ok(file) => (open, pending) = (Some(file), Pending::default()),
            Err(error) if error.is_full() => {}
            Err(error) => return Err(error),
        }
        match (was_full, open.is_none()) {
            (false, true) => warn!("the disk is full; received records stay in memory"),
            (true, false) => info!("the disk has space again; all records are stored"),
            _ => {}
        }
        is_full.store(open.is_none(), Ordering::Relaxed);
        for flush in flushes {
            // The requester may have stopped waiting.
            let _ = flush.send(open.is_some());
        }
    }
    Ok(())
}

/// The maximum number of requests that are read before a commit.
const MAX_BATCH: usize = 1024;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use redb::Database;

    use super::file::{FORMAT_KEY, META};
    use super::*;
    use crate::keys::NodeKey;
    use crate::live::LiveSet;
    use crate::record::{Draft, Stamp};

    const CLUSTER: ClusterId = ClusterId::from_bytes([1; 32]);

    fn record(version: u64, key: u8) -> Record {
        let draft = Draft { kind: 18, key: vec![key], value: Some(vec![version as u8]) };
        let stamp = Stamp { epoch: 1, version, hlc: crate::Hlc(version) };
        LiveSet::default().sign(&NodeKey::from_seed([1; 32]), stamp, &draft).expect("short")
    }

    #[tokio::test]
    async fn what_was_flushed_is_read_again() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("cluster.redb");
        let (disk, saved) = Disk::open(&path, CLUSTER).expect("a new file");
        assert!(saved.records.is_empty() && saved.addresses.is_empty());
        let node = record(1, 1).origin;
        let (old, new) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        disk.write(vec![record(1, 1), record(2, 2), record(3, 3)]);
        disk.write(vec![record(4, 1)]);
        disk.forget(vec![(node, (18, vec![2]))]);
        disk.remember(node, old, 10);
        disk.remember(node, new, 20);
        disk.flush().await.expect("a sound disk");
        drop(disk);

        let (disk, saved) = Disk::open(&path, CLUSTER).expect("closed by the drop");
        assert_eq!(saved.records, [record(4, 1), record(3, 3)]);
        assert_eq!(saved.addresses, BTreeMap::from([(node, vec![new, old])]));
        disk.forget_address(node, old);
        drop(disk);
        let (disk, saved) = Disk::open(&path, CLUSTER).expect("closed by the drop");
        assert_eq!(saved.addresses, BTreeMap::from([(node, vec![new])]));
        disk.forget_addresses(node);
        drop(disk);
        let (_, saved) = Disk::open(&path, CLUSTER).expect("closed by the drop");
        assert!(saved.addresses.is_empty());
    }

    #[tokio::test]
    async fn two_authority_records_of_one_key_are_both_kept() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("cluster.redb");
        let (key, mut live) = (NodeKey::from_seed([1; 32]), LiveSet::default());
        let removal = Draft { kind: 3, key: vec![7; 16], value: Some(vec![1]) };
        let sign = |version| {
            let stamp = Stamp { epoch: 1, version, hlc: crate::Hlc(version) };
            live.sign(&key, stamp, &removal).expect("short")
        };
        let both: Vec<_> = [1, 2].map(sign).into();
        let (disk, _) = Disk::open(&path, CLUSTER).expect("a new file");
        disk.write(both.clone());
        drop(disk);
        let (_, saved) = Disk::open(&path, CLUSTER).expect("closed by the drop");
        assert_eq!(saved.records, both);
    }

    fn snapshot() -> Snapshot {
        let records: Vec<_> = (1..=200).map(|n| record(n.into(), n)).collect();
        let addresses = vec![IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 9])];
        Snapshot { addresses: [(records[0].origin, addresses)].into(), records }
    }

    #[test]
    fn a_written_snapshot_is_read_back() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("cluster.redb");
        write_database(&path, CLUSTER, &snapshot()).expect("a new file");
        assert_eq!(read_database(&path).expect("intact"), (CLUSTER, snapshot()));
        assert!(write_database(&path, CLUSTER, &snapshot()).is_err(), "it exists");
    }

    #[test]
    fn a_damaged_database_is_kept_and_replaced_by_an_empty_one() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("cluster.redb");
        write_database(&path, CLUSTER, &snapshot()).expect("a new file");
        let whole = std::fs::read(&path).expect("written");
        let mut damaged: Vec<_> =
            [5, 100, 4096, 20_000, whole.len() / 2].map(|len| whole[..len].to_vec()).into();
        damaged.push(vec![0; whole.len()]);
        damaged.push([&whole[..4096], &vec![0xff; whole.len() - 4096]].concat());
        // Flip one bit of a signature, so that the damaged record still parses.
        let needle = record(100, 100).bytes().clone();
        let mut flipped = whole.clone();
        for at in (0..whole.len()).filter(|at| whole[*at..].starts_with(&needle)) {
            flipped[at + needle.len() - 1] ^= 1;
        }
        damaged.push(flipped);

        for (index, bytes) in damaged.iter().enumerate() {
            std::fs::write(&path, bytes).expect("writable");
            let (_, saved) = Disk::open(&path, CLUSTER).expect("replaced");
            assert!(saved == Snapshot::default(), "case {index}");
            let mode = std::fs::metadata(&path).expect("created").permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
            let files = std::fs::read_dir(dir.path()).expect("readable").count();
            assert_eq!(files, index + 2, "case {index}: every damaged file is kept");
        }
        let first = std::fs::read(dir.path().join("cluster.redb.damaged")).expect("kept");
        assert_eq!(first, damaged[0]);
    }

    #[test]
    fn a_newer_format_and_another_cluster_are_refused_and_left_alone() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("cluster.redb");
        drop(Disk::open(&path, CLUSTER).expect("a new file"));
        let other = Disk::open(&path, ClusterId::from_bytes([2; 32]));
        assert!(matches!(other, Err(DiskError::OtherCluster { .. })));

        let database = Database::create(&path).expect("closed by the drop");
        let transaction = database.begin_write().expect("a sound disk");
        let newer = 2u32.to_le_bytes();
        let mut meta = transaction.open_table(META).expect("made before");
        meta.insert(FORMAT_KEY, newer.as_slice()).expect("a sound disk");
        drop(meta);
        transaction.commit().expect("a sound disk");
        drop(database);
        let refused = Disk::open(&path, CLUSTER);
        assert!(matches!(refused, Err(DiskError::Newer { format: 2, .. })));
    }
}
