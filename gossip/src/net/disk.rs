//! The database: records, and the verified addresses of peers.
//!
//! One thread owns the database. It commits all queued changes in one transaction, so many writers
//! share the cost of one flush. Values use this crate's own encodings.
//!
//! If the disk is full, the changes stay in memory, and each later flush tries to commit them.
//!
//! ```text
//!  meta       "format"   u32 = 1, little endian
//!             "cluster"  the cluster's id, 32 bytes
//!  records    origin 16 | kind u16 | key        -> the record; the key is that of [`RecordKey`], so that no authority
//!                                                  record replaces another
//!  addresses  node 16 | address as IPv6, 16     -> u64, Unix milliseconds of the last proof
//! ```

mod damage;
mod headroom;
mod pending;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};
use types::{ClusterId, NodeId};

use super::snapshot::Snapshot;
use crate::record::{Record, RecordKey};
use damage::catch_panic;
pub use damage::keep_damaged;
use headroom::Headroom;
use pending::{Change, Pending};

/// Why the database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The file cannot be opened; another process may hold it.
    #[error("cannot open {}", path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Box<redb::DatabaseError>,
    },
    /// Written by a newer overlayd; nothing was changed.
    #[error("{} has database format {format}, but this version of overlayd reads only format {FORMAT}", path.display())]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format.
        format: u32,
    },
    /// It holds the records of another cluster; nothing was changed.
    #[error("{} belongs to another cluster", path.display())]
    OtherCluster {
        /// The file.
        path: PathBuf,
    },
    /// The content is corrupt.
    #[error("{} is damaged: cannot read {what}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The part that cannot be read.
        what: &'static str,
    },
    /// Reading or writing failed.
    #[error("cannot read or write {}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Box<redb::Error>,
    },
    /// A flush failed for lack of space.
    #[error("the disk is full")]
    Full,
    /// The database thread has exited.
    #[error("the database thread has stopped")]
    Ended,
}

impl DiskError {
    /// Whether the operation may succeed once the disk has free space.
    pub fn is_full(&self) -> bool {
        use redb::{DatabaseError::Storage, Error, StorageError};
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        let lacks_space =
            |error: &std::io::Error| matches!(error.kind(), StorageFull | QuotaExceeded);
        match self {
            Self::Full => true,
            Self::Open { source, .. } => {
                matches!(&**source, Storage(StorageError::Io(error)) if lacks_space(error))
            }
            Self::Io { source, .. } => match &**source {
                Error::Io(error) => lacks_space(error),
                // This error hides the first one. Reopening the file reveals any other cause.
                Error::PreviousIo => true,
                _ => false,
            },
            _ => false,
        }
    }
}

/// Reads a database that no node has open. Returns its cluster too.
///
/// # Errors
/// The file is missing, empty, damaged, in use, or of a newer format.
pub fn read_database(path: &Path) -> Result<(ClusterId, Snapshot), DiskError> {
    catch_panic(path, || {
        let file = File::open(path, |builder| builder.open(path))?;
        let cluster = file.cluster()?;
        file.claim(cluster)?;
        Ok((cluster, file.read()?))
    })
}

/// Writes `snapshot` to a new database, durably.
///
/// # Errors
/// The file exists or cannot be written.
pub fn write_database(
    path: &Path,
    cluster: ClusterId,
    snapshot: &Snapshot,
) -> Result<(), DiskError> {
    create_private(path)?;
    let (file, _) = File::load(path, cluster)?;
    let mut pending = Pending::default();
    pending.add(Change::Records(snapshot.records.clone()));
    for (node, addresses) in &snapshot.addresses {
        // Use a counter as the timestamp, because timestamps only order the addresses.
        for (&address, unix_ms) in addresses.iter().rev().zip(0..) {
            pending.add(Change::Address { node: *node, address, unix_ms });
        }
    }
    file.commit(&pending)
}

fn create_private(path: &Path) -> Result<(), DiskError> {
    let created = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path);
    created.map(drop).map_err(|error| io_error(path, error))
}

fn io_error(path: &Path, error: impl Into<redb::Error>) -> DiskError {
    DiskError::Io { path: path.to_owned(), source: Box::new(error.into()) }
}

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
                if let Err(error) = file.serve(receiver, &reported) {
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

struct File {
    database: Database,
    path: PathBuf,
    /// Dropped after the database, which shortens its file when it is closed.
    headroom: Headroom,
}

impl File {
    /// Opens the file and verifies every page: redb otherwise trusts a file that was closed
    /// cleanly.
    fn open(
        path: &Path,
        open: impl FnOnce(&redb::Builder) -> Result<Database, redb::DatabaseError>,
    ) -> Result<Self, DiskError> {
        let mut builder = Database::builder();
        builder.set_check_integrity_on_open(true).set_cache_size(CACHE_BYTES);
        let database = open(&builder).map_err(|source| DiskError::Open {
            path: path.to_owned(),
            source: Box::new(source),
        })?;
        Ok(Self { database, path: path.to_owned(), headroom: Headroom::new(path) })
    }

    /// Opens or creates the database of `cluster`, and reads all of it.
    fn load(path: &Path, cluster: ClusterId) -> Result<(Self, Snapshot), DiskError> {
        let is_new = !path.metadata().is_ok_and(|file| file.len() > 0);
        let loaded = catch_panic(path, || {
            let file = Self::open(path, |builder| builder.create(path))?;
            file.claim(cluster)?;
            let saved = file.read()?;
            Ok((file, saved))
        });
        if is_new && loaded.as_ref().is_err_and(DiskError::is_full) {
            // Empty the half-written file, which the next attempt would keep as a damaged one.
            let _ = std::fs::write(path, b"");
        }
        loaded
    }

    /// The cluster that the file belongs to.
    fn cluster(&self) -> Result<ClusterId, DiskError> {
        let transaction = self.database.begin_read().map_err(|e| self.io(e))?;
        let meta = transaction.open_table(META).map_err(|e| self.io(e))?;
        let found = meta.get(CLUSTER_KEY).map_err(|e| self.io(e))?;
        let id = found.and_then(|bytes| bytes.value().try_into().ok());
        id.map(ClusterId::from_bytes).ok_or_else(|| self.damaged("the cluster id"))
    }

    /// Commits changes until the channel is closed and drained, or a commit fails for another
    /// reason than a full disk.
    fn serve(
        self,
        mut requests: mpsc::UnboundedReceiver<Request>,
        is_full: &AtomicBool,
    ) -> Result<(), DiskError> {
        let path = self.path.clone();
        // The file is closed while the disk is full, because redb must be reopened after an error.
        let mut open = Some(self);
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
            let file = open.take().map_or_else(|| Self::open(&path, |it| it.open(&path)), Ok);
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

    /// Writes the changes in one transaction.
    fn commit(&self, pending: &Pending) -> Result<(), DiskError> {
        let transaction = self.database.begin_write().map_err(|e| self.io(e))?;
        self.apply(&transaction, pending)?;
        self.finish(transaction)
    }

    /// Commits a transaction, and restores the preallocated space that the commit used or released.
    fn finish(&self, transaction: WriteTransaction) -> Result<(), DiskError> {
        transaction.commit().map_err(|e| self.io(e))?;
        self.headroom.keep();
        Ok(())
    }

    fn apply(&self, transaction: &WriteTransaction, pending: &Pending) -> Result<(), DiskError> {
        let mut records = transaction.open_table(RECORDS).map_err(|e| self.io(e))?;
        for ((origin, (kind, key)), record) in &pending.records {
            let key = record_key(*origin, *kind, key);
            let changed = match record {
                Some(record) => records.insert(key.as_slice(), record.bytes().as_ref()).map(drop),
                None => records.remove(key.as_slice()).map(drop),
            };
            changed.map_err(|e| self.io(e))?;
        }
        let mut addresses = transaction.open_table(ADDRESSES).map_err(|e| self.io(e))?;
        for node in &pending.cleared {
            let first = address_key(*node, Ipv6Addr::UNSPECIFIED.into());
            let last = address_key(*node, Ipv6Addr::from([0xff; 16]).into());
            addresses
                .retain_in(first.as_slice()..=last.as_slice(), |_, _| false)
                .map_err(|e| self.io(e))?;
        }
        for (&(node, address), unix_ms) in &pending.addresses {
            let key = address_key(node, address);
            let changed = match unix_ms.map(u64::to_le_bytes) {
                Some(seen) => addresses.insert(key.as_slice(), seen.as_slice()).map(drop),
                None => addresses.remove(key.as_slice()).map(drop),
            };
            changed.map_err(|e| self.io(e))?;
        }
        Ok(())
    }

    /// Writes the format and cluster id into a new file. Refuses a file with a newer format or of
    /// another cluster.
    fn claim(&self, cluster: ClusterId) -> Result<(), DiskError> {
        let transaction = self.database.begin_write().map_err(|e| self.io(e))?;
        {
            let mut meta = transaction.open_table(META).map_err(|e| self.io(e))?;
            for table in [RECORDS, ADDRESSES] {
                transaction.open_table(table).map_err(|e| self.io(e))?;
            }
            let found = meta.get(FORMAT_KEY).map_err(|e| self.io(e))?;
            let found = found.map(|bytes| <[u8; 4]>::try_from(bytes.value()));
            match found {
                None => {
                    let format = FORMAT.to_le_bytes();
                    meta.insert(FORMAT_KEY, format.as_slice()).map_err(|e| self.io(e))?;
                }
                Some(Ok(bytes)) if u32::from_le_bytes(bytes) == FORMAT => {}
                Some(Ok(bytes)) => {
                    let format = u32::from_le_bytes(bytes);
                    return Err(DiskError::Newer { path: self.path.clone(), format });
                }
                Some(Err(_)) => return Err(self.damaged("the format version")),
            }
            let found = meta.get(CLUSTER_KEY).map_err(|e| self.io(e))?;
            match found.map(|bytes| bytes.value() == cluster.as_bytes()) {
                None => {
                    let id = cluster.as_bytes().as_slice();
                    meta.insert(CLUSTER_KEY, id).map_err(|e| self.io(e))?;
                }
                Some(true) => {}
                Some(false) => {
                    return Err(DiskError::OtherCluster { path: self.path.clone() });
                }
            }
        }
        self.finish(transaction)
    }

    fn read(&self) -> Result<Snapshot, DiskError> {
        let transaction = self.database.begin_read().map_err(|e| self.io(e))?;
        let mut saved = Snapshot::default();
        let records = transaction.open_table(RECORDS).map_err(|e| self.io(e))?;
        for entry in records.iter().map_err(|e| self.io(e))? {
            let (_, bytes) = entry.map_err(|e| self.io(e))?;
            let record = Record::parse(bytes.value().to_vec().into());
            saved.records.push(record.map_err(|_| self.damaged("a record"))?);
        }
        let mut addresses: BTreeMap<NodeId, Vec<(u64, IpAddr)>> = BTreeMap::new();
        let table = transaction.open_table(ADDRESSES).map_err(|e| self.io(e))?;
        for entry in table.iter().map_err(|e| self.io(e))? {
            let (key, seen) = entry.map_err(|e| self.io(e))?;
            let parsed = parse_address(key.value(), seen.value());
            let (node, address, seen) = parsed.ok_or_else(|| self.damaged("an address"))?;
            addresses.entry(node).or_default().push((seen, address));
        }
        for (node, mut of_node) in addresses {
            of_node.sort_by(|a, b| b.cmp(a));
            saved.addresses.insert(node, of_node.into_iter().map(|(_, a)| a).collect());
        }
        Ok(saved)
    }

    fn io(&self, error: impl Into<redb::Error>) -> DiskError {
        io_error(&self.path, error)
    }

    fn damaged(&self, what: &'static str) -> DiskError {
        DiskError::Damaged { path: self.path.clone(), what }
    }
}

fn record_key(origin: NodeId, kind: u16, key: &[u8]) -> Vec<u8> {
    [origin.as_bytes().as_slice(), &kind.to_be_bytes(), key].concat()
}

fn address_key(node: NodeId, address: IpAddr) -> Vec<u8> {
    let address = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    [node.as_bytes().as_slice(), &address.octets()].concat()
}

fn parse_address(key: &[u8], seen: &[u8]) -> Option<(NodeId, IpAddr, u64)> {
    let (node, address) = key.split_first_chunk::<16>()?;
    let address = Ipv6Addr::from(<[u8; 16]>::try_from(address).ok()?).to_canonical();
    let seen = u64::from_le_bytes(seen.try_into().ok()?);
    Some((NodeId::from_bytes(*node), address, seen))
}

const META: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("meta");
const RECORDS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("records");
const ADDRESSES: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("addresses");
const FORMAT_KEY: &[u8] = b"format";
const CLUSTER_KEY: &[u8] = b"cluster";
const FORMAT: u32 = 1;
/// The maximum number of requests that are read before a commit.
const MAX_BATCH: usize = 1024;
/// The size of redb's cache. It is small because the records are read only once, at startup. The
/// default of 1 GiB would keep a second copy of all records in memory.
const CACHE_BYTES: usize = 2 << 20;

#[cfg(test)]
mod tests {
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
