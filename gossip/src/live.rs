//! The live root: one hash over all live records of a log.
//!
//! An entry is a [`RecordKey`] and the content hash of its current record. Entries fall into 256 buckets by the first byte of
//! SHA-256(kind in little endian, key). A bucket's hash is SHA-256 over the content hashes of its entries in key order (a
//! content hash covers kind, key and version). The root is SHA-256 over the index and hash of every non-empty bucket, in
//! order.
//!
//! If the root in a signed head equals the root of the stored records, the log is complete. So a relay cannot omit a record,
//! and a superseded or deleted record can be distinguished from a missing one.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use imbl::OrdMap;
use words::{Diff, Hash};

use crate::keys::NodeKey;
use crate::record::{self, Draft, Record, RecordError, RecordKey, Stamp};

/// The live entries of one log, with the hash over them.
#[derive(Clone, Debug, Default)]
pub struct LiveSet {
    /// Shared: each write is signed on a copy of the set.
    buckets: OrdMap<u8, Arc<Bucket>>,
    /// Computed when it is asked for, which is often: whenever nodes compare what they hold.
    root: OnceLock<Hash>,
}

impl PartialEq for LiveSet {
    fn eq(&self, other: &Self) -> bool {
        self.buckets == other.buckets
    }
}

impl Eq for LiveSet {}

#[derive(Clone, Debug, Default)]
struct Bucket {
    entries: BTreeMap<RecordKey, Hash>,
    /// Computed when it is asked for: whoever chooses its keys may have them all in one bucket.
    hash: OnceLock<Hash>,
}

impl PartialEq for Bucket {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
    }
}

impl Eq for Bucket {}

impl LiveSet {
    /// Signs the next record of `node`'s log, whose live entries these are, and applies it to them. Several drafts
    /// signed one after the other on one set make consecutive records.
    ///
    /// # Errors
    /// Key or value too long, or a tombstone of an authority kind; the set is unchanged.
    pub fn sign(
        &mut self,
        node: &NodeKey,
        stamp: Stamp,
        draft: &Draft,
    ) -> Result<Record, RecordError> {
        let bytes = record::unsigned(node.id(), stamp, draft)?;
        let lasting = draft.value.is_some() || record::is_cluster_scope(draft.kind);
        if draft.value.is_none() {
            record::check_may_delete(draft.kind)?;
        }
        let key = record::record_key(draft.kind, &draft.key, stamp.version);
        self.put(key, lasting.then(|| record::content_hash(&bytes)));
        Record::finish(bytes, self.root(), node)
    }

    /// The set after `record`, which supersedes what stood at its key.
    pub fn apply(&mut self, record: &Record) {
        self.put(record.record_key(), record.is_lasting().then(|| record.content_hash()));
    }

    /// The hash over all entries.
    pub fn root(&self) -> Hash {
        let compute = || {
            let mut bytes = Vec::with_capacity(ROOT_DOMAIN.len() + self.buckets.len() * 33);
            bytes.extend_from_slice(ROOT_DOMAIN);
            for (index, bucket) in &self.buckets {
                bytes.push(*index);
                bytes.extend_from_slice(bucket.hash().as_bytes());
            }
            Hash::of(&[&bytes])
        };
        *self.root.get_or_init(compute)
    }

    /// Index and hash of every bucket that is not empty, in order.
    pub fn buckets(&self) -> impl Iterator<Item = (u8, Hash)> {
        self.buckets.iter().map(|(index, bucket)| (*index, bucket.hash()))
    }

    /// The entries of one bucket, in order of key.
    pub fn bucket(&self, index: u8) -> impl Iterator<Item = (&RecordKey, &Hash)> {
        self.buckets.get(&index).into_iter().flat_map(|bucket| &bucket.entries)
    }

    /// The bucket that `key` belongs to.
    pub fn bucket_of(key: &RecordKey) -> u8 {
        Hash::of(&[&key.0.to_le_bytes(), &key.1]).as_bytes()[0]
    }

    /// How many entries there are.
    pub fn len(&self) -> usize {
        self.buckets.values().map(|bucket| bucket.entries.len()).sum()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    /// The keys at which something else stands `now`.
    pub(crate) fn changed<'a>(&'a self, now: &'a Self) -> impl Iterator<Item = &'a RecordKey> {
        static NONE: BTreeMap<RecordKey, Hash> = BTreeMap::new();
        self.buckets.changed(&now.buckets).flat_map(|(_, both)| {
            let [before, now] = both.map(|bucket| bucket.map_or(&NONE, |bucket| &bucket.entries));
            before.changed(now).map(|(key, _)| key)
        })
    }

    pub(crate) fn put(&mut self, key: RecordKey, content: Option<Hash>) {
        let index = Self::bucket_of(&key);
        let bucket = Arc::make_mut(self.buckets.entry(index).or_default());
        match content {
            Some(hash) => bucket.entries.insert(key, hash),
            None => bucket.entries.remove(&key),
        };
        bucket.hash = OnceLock::new();
        self.root = OnceLock::new();
        if bucket.entries.is_empty() {
            self.buckets.remove(&index);
        }
    }
}

impl<'a> FromIterator<&'a Record> for LiveSet {
    /// The set in which each of `records`, all of different keys, is live.
    fn from_iter<I: IntoIterator<Item = &'a Record>>(records: I) -> Self {
        let mut set = Self::default();
        for record in records.into_iter().filter(|record| record.is_lasting()) {
            let key = record.record_key();
            let bucket = Arc::make_mut(set.buckets.entry(Self::bucket_of(&key)).or_default());
            bucket.entries.insert(key, record.content_hash());
        }
        set
    }
}

impl Bucket {
    fn hash(&self) -> Hash {
        let hashes = || self.entries.values().map(|h| h.as_bytes().as_slice()).collect::<Vec<_>>();
        *self.hash.get_or_init(|| Hash::of(&hashes()))
    }
}

const ROOT_DOMAIN: &[u8] = b"ovl-live1";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hlc::Hlc;

    fn draft(kind: u16, key: &[u8], value: Option<&[u8]>) -> Draft {
        Draft { kind, key: key.to_vec(), value: value.map(<[u8]>::to_vec) }
    }

    fn stamp(version: u64) -> Stamp {
        Stamp { epoch: 1, version, hlc: Hlc(version) }
    }

    #[test]
    fn applying_a_signed_record_gives_the_root_it_carries() {
        let key = NodeKey::from_seed([1; 32]);
        let (mut writer, mut reader) = (LiveSet::default(), LiveSet::default());
        let drafts = [
            draft(4, b"d", Some(b"1")),
            draft(4, b"d", Some(b"1")),
            draft(18, b"e", Some(b"1")),
            draft(18, b"e", Some(b"2")),
            draft(35, b"n", Some(b"1")),
            draft(18, b"e", None),
            draft(35, b"n", None),
        ];
        for (version, draft) in (1..).zip(&drafts) {
            let record = writer.sign(&key, stamp(version), draft).expect("short");
            reader.apply(&record);
            assert_eq!(record.live_root, reader.root(), "version {version}");
        }
        assert_eq!(reader, writer);
        assert_eq!(reader.len(), 3, "two range grants, and the kept tombstone");
    }

    #[test]
    fn a_deleted_own_entry_leaves_no_trace() {
        let key = NodeKey::from_seed([1; 32]);
        let mut set = LiveSet::default();
        let empty = set.root();
        set.sign(&key, stamp(1), &draft(18, b"e", Some(b"1"))).expect("short");
        assert_ne!(set.root(), empty);
        set.sign(&key, stamp(2), &draft(18, b"e", None)).expect("short");
        assert_eq!(set.root(), empty);
        assert!(set.is_empty());
    }

    #[test]
    fn a_failed_signing_changes_nothing() {
        let key = NodeKey::from_seed([1; 32]);
        let mut set = LiveSet::default();
        assert!(set.sign(&key, stamp(1), &draft(4, b"d", None)).is_err());
        assert!(set.sign(&key, stamp(1), &draft(18, &[0; 300], Some(b""))).is_err());
        assert_eq!(set, LiveSet::default());
    }
}
