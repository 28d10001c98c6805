//! The database: records, and the verified addresses of peers.
//!
//! One thread owns the database. It commits all queued changes in one transaction, so many writers
//! share the cost of one flush. Values use this crate's own encodings.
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

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use tokio::sync::{mpsc, oneshot};
use tracing::warn;
use types::{ClusterId, NodeId};

use super::snapshot::Snapshot;
use crate::record::{Record, RecordKey};
use damage::catch_panic;
pub use damage::keep_damaged;
use headroom::Headroom;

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
    /// The database thread has exited.
    #[error("the database thread has stopped")]
    Ended,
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
    let mut changes = vec![Change::Records(snapshot.records.clone())];
    for (node, addresses) in &snapshot.addresses {
        // Use a counter as the timestamp, because timestamps only order the addresses.
        let proofs = addresses.iter().rev().zip(0..);
        let node = *node;
        changes.extend(proofs.map(|(&address, unix_ms)| Change::Address {
            node,
            address,
            unix_ms,
        }));
    }
    file.commit(changes).map(drop)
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
    sender: mpsc::UnboundedSender<Change>,
    failure: oneshot::Receiver<DiskError>,
    thread: Option<std::thread::JoinHandle<()>>,
}

enum Change {
    Records(Vec<Record>),
    ForgetRecords(Vec<(NodeId, RecordKey)>),
    Address { node: NodeId, address: IpAddr, unix_ms: u64 },
    ForgetAddress { node: NodeId, address: IpAddr },
    ForgetAddresses(NodeId),
    Flush(oneshot::Sender<()>),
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
        let thread = std::thread::Builder::new()
            .name("gossip-disk".into())
            .spawn(move || {
                if let Err(error) = file.serve(receiver) {
                    // The actor may have stopped already.
                    let _ = failed.send(error);
                }
            })
            .map_err(|error| io_error(path, error))?;
        Ok((Self { sender, failure, thread: Some(thread) }, saved))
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

    /// Returns a receiver that resolves when all earlier changes are durable. It gets no value if
    /// the disk fails: see [`failed`](Self::failed).
    pub(super) fn flush(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.send(Change::Flush(sender));
        receiver
    }

    /// Queues a change. If the thread has exited, [`failed`](Self::failed) reports it.
    fn send(&self, change: Change) {
        let _ = self.sender.send(change);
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
        catch_panic(path, || {
            let file = Self::open(path, |builder| builder.create(path))?;
            file.claim(cluster)?;
            let saved = file.read()?;
            Ok((file, saved))
        })
    }

    /// The cluster that the file belongs to.
    fn cluster(&self) -> Result<ClusterId, DiskError> {
        let transaction = self.database.begin_read().map_err(|e| self.io(e))?;
        let meta = transaction.open_table(META).map_err(|e| self.io(e))?;
        let found = meta.get(CLUSTER_KEY).map_err(|e| self.io(e))?;
        let id = found.and_then(|bytes| bytes.value().try_into().ok());
        id.map(ClusterId::from_bytes).ok_or_else(|| self.damaged("the cluster id"))
    }

    /// Commits changes until the channel is closed and drained, or a commit fails.
    fn serve(self, mut changes: mpsc::UnboundedReceiver<Change>) -> Result<(), DiskError> {
        while let Some(first) = changes.blocking_recv() {
            let mut batch = vec![first];
            while batch.len() < MAX_BATCH
                && let Ok(change) = changes.try_recv()
            {
                batch.push(change);
            }
            for durable in self.commit(batch)? {
                // The requester may have stopped waiting.
                let _ = durable.send(());
            }
        }
        Ok(())
    }

    /// Writes a batch in one transaction. Returns the flush requests to notify.
    fn commit(&self, batch: Vec<Change>) -> Result<Vec<oneshot::Sender<()>>, DiskError> {
        let (mut waiting, mut changes) = (Vec::new(), Vec::new());
        for change in batch {
            match change {
                Change::Flush(sender) => waiting.push(sender),
                change => changes.push(change),
            }
        }
        if !changes.is_empty() {
            let transaction = self.database.begin_write().map_err(|e| self.io(e))?;
            for change in changes {
                self.apply(&transaction, change)?;
            }
            self.finish(transaction)?;
        }
        Ok(waiting)
    }

    /// Commits a transaction, and restores the preallocated space that the commit used or released.
    fn finish(&self, transaction: WriteTransaction) -> Result<(), DiskError> {
        transaction.commit().map_err(|e| self.io(e))?;
        self.headroom.keep();
        Ok(())
    }

    fn apply(&self, transaction: &WriteTransaction, change: Change) -> Result<(), DiskError> {
        let open = |table| transaction.open_table(table).map_err(|e| self.io(e));
        match change {
            Change::Records(records) => {
                let mut table = open(RECORDS)?;
                for record in records {
                    let (kind, key) = record.record_key();
                    let key = record_key(record.origin, kind, &key);
                    table
                        .insert(key.as_slice(), record.bytes().as_ref())
                        .map_err(|e| self.io(e))?;
                }
            }
            Change::ForgetRecords(keys) => {
                let mut table = open(RECORDS)?;
                for (origin, (kind, key)) in keys {
                    let key = record_key(origin, kind, &key);
                    table.remove(key.as_slice()).map_err(|e| self.io(e))?;
                }
            }
            Change::Address { node, address, unix_ms } => {
                let key = address_key(node, address);
                open(ADDRESSES)?
                    .insert(key.as_slice(), unix_ms.to_le_bytes().as_slice())
                    .map_err(|e| self.io(e))?;
            }
            Change::ForgetAddress { node, address } => {
                let key = address_key(node, address);
                open(ADDRESSES)?.remove(key.as_slice()).map_err(|e| self.io(e))?;
            }
            Change::ForgetAddresses(node) => {
                let first = address_key(node, Ipv6Addr::UNSPECIFIED.into());
                let last = address_key(node, Ipv6Addr::from([0xff; 16]).into());
                open(ADDRESSES)?
                    .retain_in(first.as_slice()..=last.as_slice(), |_, _| false)
                    .map_err(|e| self.io(e))?;
            }
            Change::Flush(_) => unreachable!("the caller handles flushes"),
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
/// The maximum number of changes in one transaction.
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
