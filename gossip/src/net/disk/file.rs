//! The database file and its tables. Values use this crate's own encodings.
//!
//! ```text
//!  meta       "format"   u32 = 1, little endian
//!             "cluster"  the cluster's id, 32 bytes
//!  records    origin 16 | kind u16 | key        -> the record; the key is that of `RecordKey`, so that no authority
//!                                                  record replaces another
//!  addresses  node 16 | address as IPv6, 16     -> u64, Unix milliseconds of the last proof
//! ```

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use types::{ClusterId, NodeId};

use super::damage::catch_panic;
use super::error::{DiskError, FORMAT, io_error};
use super::headroom::Headroom;
use super::pending::{Change, Pending};
use crate::net::snapshot::Snapshot;
use crate::record::Record;

/// Reads a database that no node has open. Returns its cluster too.
///
/// # Errors
/// The file is missing, empty, damaged, in use, or of a newer format.
pub fn read_database(path: &Path) -> Result<(ClusterId, Snapshot), DiskError> {
    catch_panic(path, || {
        let file = File::open_existing(path)?;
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

pub(super) fn create_private(path: &Path) -> Result<(), DiskError> {
    let created = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path);
    created.map(drop).map_err(|error| io_error(path, error))
}

/// An open database.
pub(super) struct File {
    database: Database,
    pub(super) path: PathBuf,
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

    /// Opens a file that exists.
    pub(super) fn open_existing(path: &Path) -> Result<Self, DiskError> {
        Self::open(path, |builder| builder.open(path))
    }

    /// Opens or creates the database of `cluster`, and reads all of it.
    pub(super) fn load(path: &Path, cluster: ClusterId) -> Result<(Self, Snapshot), DiskError> {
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

    /// Writes the changes in one transaction.
    pub(super) fn commit(&self, pending: &Pending) -> Result<(), DiskError> {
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

pub(super) const META: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("meta");
const RECORDS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("records");
const ADDRESSES: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("addresses");
pub(super) const FORMAT_KEY: &[u8] = b"format";
const CLUSTER_KEY: &[u8] = b"cluster";
/// The size of redb's cache. It is small because the records are read only once, at startup. The
/// default of 1 GiB would keep a second copy of all records in memory.
const CACHE_BYTES: usize = 2 << 20;
