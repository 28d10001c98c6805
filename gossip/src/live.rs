//! The live root: one hash over all live records of a log.
//!
//! An entry is a [`RecordKey`] and the content hash of its current record. Entries fall into 256
//! buckets by the first byte of SHA-256(kind in little endian, key). A bucket's hash is SHA-256
//! over the content hashes of its entries in key order (a content hash covers kind, key and
//! version). The root is SHA-256 over the index and hash of every non-empty bucket, in order.
//!
//! If the root in a signed head equals the root of the stored records, the log is complete. So a
//! relay cannot omit a record, and a superseded or deleted record can be distinguished from a
//! missing one.

use std::sync::{Arc, OnceLock};

use imbl::OrdMap;
use types::Hash;

use crate::keys::NodeKey;
use crate::packed_key::PackedKey;
use crate::record::{self, Draft, Record, RecordError, RecordKey, Stamp};

/// The live entries of one log, with the hash over them. A clone shares the unchanged entries.
#[derive(Clone, Debug, Default)]
pub struct LiveSet {
    /// Content hashes by bucket and key.
    entries: OrdMap<(u8, PackedKey), Hash>,
    /// The hash of each non-empty bucket. It is computed on demand and not on every change, because
    /// a writer can choose keys that all fall into one bucket.
    buckets: OrdMap<u8, Arc<OnceLock<Hash>>>,
    /// Computed on demand.
    root: OnceLock<Hash>,
}

impl PartialEq for LiveSet {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
    }
}

impl Eq for LiveSet {}

impl LiveSet {
    /// Signs the next record of `node`'s log and applies it to this set, which must hold that log's
    /// live entries. Drafts signed one after the other on one set make consecutive records.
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

    /// Applies `record`, which supersedes the entry at its key.
    pub fn apply(&mut self, record: &Record) {
        self.put(record.record_key(), record.is_lasting().then(|| record.content_hash()));
    }

    /// The hash over all entries.
    pub fn root(&self) -> Hash {
        let compute = || {
            let mut bytes = Vec::with_capacity(ROOT_DOMAIN.len() + self.buckets.len() * 33);
            bytes.extend_from_slice(ROOT_DOMAIN);
            for (index, hash) in &self.buckets {
                bytes.push(*index);
                bytes.extend_from_slice(hash.get_or_init(|| self.hash_bucket(*index)).as_bytes());
            }
            Hash::of(&[&bytes])
        };
        *self.root.get_or_init(compute)
    }

    /// How many entries there are.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn put(&mut self, key: RecordKey, content: Option<Hash>) {
        let index = Hash::of(&[&key.0.to_le_bytes(), &key.1]).as_bytes()[0];
        let key = (index, PackedKey::from(&key));
        match content {
            Some(hash) => self.entries.insert(key, hash),
            None => self.entries.remove(&key),
        };
        if content.is_some() || self.bucket(index).next().is_some() {
            self.buckets.insert(index, Arc::default());
        } else {
            self.buckets.remove(&index);
        }
        self.root = OnceLock::new();
    }

    /// The content hashes of one bucket, in order of key.
    fn bucket(&self, index: u8) -> impl Iterator<Item = &Hash> {
        let from = self.entries.range((index, PackedKey::new(0, &[]))..);
        from.take_while(move |((bucket, _), _)| *bucket == index).map(|(_, hash)| hash)
    }

    fn hash_bucket(&self, index: u8) -> Hash {
        let mut bytes = Vec::new();
        self.bucket(index).for_each(|hash| bytes.extend_from_slice(hash.as_bytes()));
        Hash::of(&[&bytes])
    }
}

impl<'a> FromIterator<&'a Record> for LiveSet {
    /// Builds the set in which all `records` are live. Their keys must be distinct.
    fn from_iter<I: IntoIterator<Item = &'a Record>>(records: I) -> Self {
        let mut set = Self::default();
        for record in records.into_iter().filter(|record| record.is_lasting()) {
            set.apply(record);
        }
        set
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
            assert_eq!(record.live_root(), reader.root(), "version {version}");
        }
        assert_eq!(reader, writer);
        assert_eq!(reader.len(), 3, "two range grants, and the kept tombstone");
    }

    /// Checks the root against the definition in the module's header, which all releases must
    /// share.
    #[test]
    fn the_root_is_the_hash_over_the_buckets() {
        let key = |n: u16| (n % 3, n.to_le_bytes().repeat(usize::from(n % 20 + 1)));
        let mut set = LiveSet::default();
        let mut buckets = std::collections::BTreeMap::<u8, Vec<(RecordKey, Hash)>>::new();
        for (kind, key) in (0..600).map(key) {
            let hash = Hash::of(&[&key]);
            set.put((kind, key.clone()), Some(hash));
            let index = Hash::of(&[&kind.to_le_bytes(), &key]).as_bytes()[0];
            buckets.entry(index).or_default().push(((kind, key), hash));
        }
        (600..900).for_each(|n| set.put(key(n), Some(Hash::of(&[]))));
        let before = set.root();
        (600..900).for_each(|n| set.put(key(n), None));
        let mut bytes = ROOT_DOMAIN.to_vec();
        for (index, mut entries) in buckets {
            entries.sort();
            let hashes: Vec<_> = entries.iter().map(|(_, hash)| &hash.as_bytes()[..]).collect();
            bytes.push(index);
            bytes.extend(Hash::of(&hashes).as_bytes());
        }
        assert_eq!(set.root(), Hash::of(&[&bytes]));
        assert_ne!(set.root(), before);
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
