//! The envelope of a record. Frozen: it is stored and relayed byte for byte, unknown kinds too.
//!
//! ```text
//!  0        1            17      25        33    41      43      44           76        78          82
//!  +--------+------------+-------+---------+-----+-------+-------+------------+---------+-----------+-- - -
//!  | format | origin 16  | epoch | version | hlc | kind  | flags | live root  | key len | value len | key,
//!  | u8 = 1 | NodeId     | u64   | u64     | u64 | u16   | u8    | 32 bytes   | u16     | u32       | value
//!  +--------+------------+-------+---------+-----+-------+-------+------------+---------+-----------+-- - -
//!  then: signature, 64 bytes, Ed25519 over everything before it. Integers are little endian.
//! ```

use std::any::Any;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use types::{Hash, NodeId};

use crate::hlc::Hlc;
use crate::keys::{NodeKey, PublicKey, Signature};

/// A record before signing: kind, key and value. The log supplies the rest of the envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Draft {
    /// The kind, as on the wire.
    pub kind: u16,
    /// The key within kind and origin.
    pub key: Vec<u8>,
    /// The value; `None` writes a tombstone.
    pub value: Option<Vec<u8>>,
}

/// A record's kind and key. A record supersedes the earlier one with the same origin and
/// `RecordKey`.
///
/// Authority records (kinds below 16) are never superseded. Their version is appended to the key,
/// as eight bytes in big endian, so each has a key of its own.
pub type RecordKey = (u16, Vec<u8>);

/// A record's position in its origin's log, and its timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The origin's epoch.
    pub epoch: u64,
    /// Sequence number in the origin's log, from 1. It continues across epochs.
    pub version: u64,
    /// The hybrid logical clock.
    pub hlc: Hlc,
}

/// One signed record, with its bytes as received. A clone is a pointer to the same [`Envelope`].
#[derive(Clone)]
pub struct Record(Arc<Envelope>);

/// The fields of a [`Record`].
pub struct Envelope {
    bytes: Bytes,
    cache: RecordCache,
    /// The node that wrote and signed it.
    pub origin: NodeId,
    /// The origin's epoch: raised when its disk was restored or cloned.
    pub epoch: u64,
    /// Sequence number in the origin's log, from 1.
    pub version: u64,
    /// When it was written.
    pub hlc: Hlc,
    /// What the value is; see [`Kind`](crate::Kind).
    pub kind: u16,
    /// Whether it deletes its key.
    pub tombstone: bool,
    key_len: u16,
}

/// What has been computed from a record's bytes.
#[derive(Default)]
struct RecordCache {
    /// Boxed, because few records need their hash.
    hash: OnceLock<Box<Hash>>,
    /// The decoded value. Its type depends on the kind.
    body: OnceLock<Box<dyn Any + Send + Sync>>,
    is_signed: OnceLock<bool>,
    is_value_signed: OnceLock<bool>,
}

impl Deref for Record {
    type Target = Envelope;

    fn deref(&self) -> &Envelope {
        &self.0
    }
}

impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.bytes == other.bytes
    }
}

impl Eq for Record {}

impl Record {
    /// Longest value, in bytes.
    pub const MAX_VALUE: usize = 64 * 1024;
    /// Longest key, in bytes.
    pub const MAX_KEY: usize = 256;
    /// Longest record, in bytes.
    pub const MAX_LEN: usize = HEADER_LEN + Self::MAX_KEY + Self::MAX_VALUE + SIGNATURE_LEN;

    /// Writes and signs one record of `node`'s log. [`LiveSet::sign`](crate::LiveSet::sign) finds
    /// the live root too.
    ///
    /// # Errors
    /// Key or value too long, or a tombstone of an authority kind.
    pub fn sign(
        node: &NodeKey,
        stamp: Stamp,
        live_root: Hash,
        draft: &Draft,
    ) -> Result<Self, RecordError> {
        Self::finish(unsigned(node.id(), stamp, draft)?, live_root, node)
    }

    /// A record whose signature and live root are zeros, which no store accepts from a peer.
    pub(crate) fn without_signature(
        origin: NodeId,
        stamp: Stamp,
        draft: &Draft,
    ) -> Result<Self, RecordError> {
        let mut bytes = unsigned(origin, stamp, draft)?;
        bytes.extend_from_slice(&[0; SIGNATURE_LEN]);
        Self::parse(bytes.into())
    }

    /// Signs the `bytes` that [`unsigned`] made.
    pub(crate) fn finish(
        mut bytes: Vec<u8>,
        live_root: Hash,
        node: &NodeKey,
    ) -> Result<Self, RecordError> {
        bytes[ROOT_AT..KEY_LEN_AT].copy_from_slice(live_root.as_bytes());
        let signature = node.sign(&bytes);
        bytes.extend_from_slice(&signature.0);
        Self::parse(bytes.into())
    }

    /// Reads an envelope. Does not verify the signature: see [`Record::verify`].
    ///
    /// # Errors
    /// Truncated, too long, an unknown format, or lengths that do not add up.
    pub fn parse(bytes: Bytes) -> Result<Self, RecordError> {
        if bytes.len() < HEADER_LEN + SIGNATURE_LEN {
            return Err(RecordError::Truncated { len: bytes.len() });
        }
        if bytes[0] != FORMAT {
            return Err(RecordError::Format { format: bytes[0] });
        }
        let key_len = usize::from(u16::from_le_bytes(array(&bytes, 76)));
        let value_len = u32::from_le_bytes(array(&bytes, 78)) as usize;
        check_len("key", key_len, Self::MAX_KEY)?;
        check_len("value", value_len, Self::MAX_VALUE)?;
        if bytes.len() != HEADER_LEN + key_len + value_len + SIGNATURE_LEN {
            return Err(RecordError::Truncated { len: bytes.len() });
        }
        let tombstone = bytes[43] & FLAG_TOMBSTONE != 0;
        if tombstone && value_len != 0 {
            return Err(RecordError::TombstoneWithValue);
        }
        let kind = u16::from_le_bytes(array(&bytes, 41));
        if tombstone {
            check_may_delete(kind)?;
        }
        Ok(Self(Arc::new(Envelope {
            origin: NodeId::from_bytes(array(&bytes, 1)),
            epoch: u64::from_le_bytes(array(&bytes, 17)),
            version: u64::from_le_bytes(array(&bytes, 25)),
            hlc: Hlc(u64::from_le_bytes(array(&bytes, 33))),
            kind,
            tombstone,
            key_len: key_len as u16,
            bytes,
            cache: RecordCache::default(),
        })))
    }

    /// Whether `key` is the origin's and signed these bytes.
    pub fn verify(&self, key: &PublicKey) -> bool {
        let (signed, signature) = self.bytes.split_at(self.bytes.len() - SIGNATURE_LEN);
        let verify = || key.verifies(signed, &Signature(array(signature, 0)));
        // The origin is a hash of the key, so the cached result is always for the same key.
        key.id() == self.origin && *self.cache.is_signed.get_or_init(verify)
    }

    /// The result of `verify`, which checks a signature within the value. The result is cached and
    /// shared by all clones, so `verify` runs at most once.
    pub(crate) fn verify_value_once(&self, verify: impl FnOnce() -> bool) -> bool {
        *self.cache.is_value_signed.get_or_init(verify)
    }

    /// The whole record as signed, signature included.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The hash over the origin's live records after this one; see [`LiveSet`](crate::LiveSet).
    pub fn live_root(&self) -> Hash {
        Hash::from_bytes(array(&self.bytes, ROOT_AT))
    }

    /// The key within kind and origin.
    pub fn key(&self) -> &[u8] {
        &self.bytes[HEADER_LEN..HEADER_LEN + usize::from(self.key_len)]
    }

    /// The value; empty for a tombstone.
    pub fn value(&self) -> &[u8] {
        &self.bytes[HEADER_LEN + usize::from(self.key_len)..self.bytes.len() - SIGNATURE_LEN]
    }

    /// Kind and key: what a later version supersedes. See [`RecordKey`] for authority records.
    pub fn record_key(&self) -> RecordKey {
        record_key(self.kind, self.key(), self.version)
    }

    /// Whether this is an authority record: permanent, never superseded.
    pub fn is_authority(&self) -> bool {
        self.kind < FIRST_OWN_KIND
    }

    /// Whether this record describes the node that wrote it. Such a record is valid only while that
    /// node is a member.
    pub(crate) fn is_node_scope(&self) -> bool {
        !self.is_authority() && !self.is_cluster_scope()
    }

    /// Whether this record has cluster scope: it is valid only from a manager, and its tombstones
    /// are kept.
    pub fn is_cluster_scope(&self) -> bool {
        is_cluster_scope(self.kind)
    }

    /// Whether the record is live until it is superseded. A node-scope tombstone is not: it becomes
    /// a hole in the log.
    pub fn is_lasting(&self) -> bool {
        !self.tombstone || self.is_cluster_scope()
    }

    /// Epoch and version: the order of a log.
    pub fn at(&self) -> (u64, u64) {
        (self.epoch, self.version)
    }

    /// SHA-256 of the record without its live root and signature. Live roots are computed from
    /// these hashes.
    pub fn content_hash(&self) -> Hash {
        content_hash(&self.bytes[..self.bytes.len() - SIGNATURE_LEN])
    }

    /// SHA-256 of the whole record.
    pub fn hash(&self) -> Hash {
        **self.cache.hash.get_or_init(|| Box::new(Hash::of(&[&self.bytes])))
    }

    /// The cached result of `read`, which is called once for all clones. `T` must be the same in
    /// every call for one kind.
    pub(crate) fn read_once<T: Any + Send + Sync>(&self, read: impl FnOnce() -> T) -> &T {
        let found = self.cache.body.get_or_init(|| Box::new(read()));
        found.downcast_ref().expect("one type for each kind")
    }
}

/// Serializes as its bytes. Deserializing checks the structure, but not the signature.
impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct RecordVisitor;
        impl de::Visitor<'_> for RecordVisitor {
            type Value = Record;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the bytes of a record")
            }

            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Record, E> {
                Record::parse(Bytes::copy_from_slice(bytes)).map_err(E::custom)
            }

            fn visit_byte_buf<E: de::Error>(self, bytes: Vec<u8>) -> Result<Record, E> {
                Record::parse(bytes.into()).map_err(E::custom)
            }
        }
        deserializer.deserialize_byte_buf(RecordVisitor)
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Record({} e{} v{} kind {} {}{} bytes)",
            self.origin.short(),
            self.epoch,
            self.version,
            self.kind,
            if self.tombstone { "tombstone " } else { "" },
            self.bytes.len()
        )
    }
}

/// Why bytes are not a valid record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The lengths do not add up.
    #[error("{len} bytes do not form a complete record")]
    Truncated {
        /// Bytes found.
        len: usize,
    },
    /// Written by a newer overlayd.
    #[error("unknown record format {format}")]
    Format {
        /// The format byte.
        format: u8,
    },
    /// Key or value over the limit.
    #[error("the record's {part} is {len} bytes long; the limit is {limit}")]
    TooLong {
        /// "key" or "value".
        part: &'static str,
        /// Bytes found.
        len: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// A tombstone must be empty.
    #[error("a tombstone must not have a value")]
    TombstoneWithValue,
    /// Authority records are permanent.
    #[error("records of authority kind {kind} cannot be deleted")]
    PermanentTombstone {
        /// The kind.
        kind: u16,
    },
}

/// The bytes of a record up to its signature, the live root still zero.
pub(crate) fn unsigned(
    origin: NodeId,
    stamp: Stamp,
    draft: &Draft,
) -> Result<Vec<u8>, RecordError> {
    let value = draft.value.as_deref().unwrap_or_default();
    check_len("key", draft.key.len(), Record::MAX_KEY)?;
    check_len("value", value.len(), Record::MAX_VALUE)?;
    let len = HEADER_LEN + draft.key.len() + value.len() + SIGNATURE_LEN;
    let mut bytes = Vec::with_capacity(len);
    bytes.push(FORMAT);
    bytes.extend_from_slice(origin.as_bytes());
    bytes.extend_from_slice(&stamp.epoch.to_le_bytes());
    bytes.extend_from_slice(&stamp.version.to_le_bytes());
    bytes.extend_from_slice(&stamp.hlc.0.to_le_bytes());
    bytes.extend_from_slice(&draft.kind.to_le_bytes());
    bytes.push(if draft.value.is_none() { FLAG_TOMBSTONE } else { 0 });
    bytes.extend_from_slice(&[0; 32]);
    bytes.extend_from_slice(&(draft.key.len() as u16).to_le_bytes());
    bytes.extend_from_slice(&(value.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&draft.key);
    bytes.extend_from_slice(value);
    Ok(bytes)
}

/// [`Record::is_cluster_scope`] of a kind.
pub(crate) fn is_cluster_scope(kind: u16) -> bool {
    kind >= FIRST_CLUSTER_KIND
}

/// Refuses a tombstone of an authority kind.
pub(crate) fn check_may_delete(kind: u16) -> Result<(), RecordError> {
    if kind < FIRST_OWN_KIND {
        return Err(RecordError::PermanentTombstone { kind });
    }
    Ok(())
}

/// [`Record::content_hash`] of the bytes up to the signature.
pub(crate) fn content_hash(unsigned: &[u8]) -> Hash {
    Hash::of(&[&unsigned[..ROOT_AT], &unsigned[KEY_LEN_AT..]])
}

/// [`Record::record_key`] of a record not yet made.
pub(crate) fn record_key(kind: u16, key: &[u8], version: u64) -> RecordKey {
    let mut key = key.to_vec();
    if kind < FIRST_OWN_KIND {
        key.extend_from_slice(&version.to_be_bytes());
    }
    (kind, key)
}

fn check_len(part: &'static str, len: usize, limit: usize) -> Result<(), RecordError> {
    if len > limit {
        return Err(RecordError::TooLong { part, len, limit });
    }
    Ok(())
}

/// The `N` bytes at `at`, which the caller has checked to be there.
fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("a slice of N bytes")
}

const FIRST_OWN_KIND: u16 = 16;
pub(crate) const FIRST_CLUSTER_KIND: u16 = 32;
const FORMAT: u8 = 1;
const FLAG_TOMBSTONE: u8 = 1;
const ROOT_AT: usize = 44;
const KEY_LEN_AT: usize = 76;
const HEADER_LEN: usize = 82;
const SIGNATURE_LEN: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn record(value: Option<&[u8]>) -> Record {
        let draft = Draft { kind: 17, key: b"k".to_vec(), value: value.map(<[u8]>::to_vec) };
        let stamp = Stamp { epoch: 1, version: 2, hlc: Hlc(3) };
        Record::sign(&NodeKey::from_seed([1; 32]), stamp, Hash::of(&[]), &draft).expect("short")
    }

    #[test]
    fn a_record_round_trips_and_verifies() {
        let key = NodeKey::from_seed([1; 32]);
        for value in [Some(&b"value"[..]), Some(b""), None] {
            let record = record(value);
            let again = Record::parse(record.bytes().clone()).expect("well formed");
            assert_eq!(again, record);
            assert!(again.verify(&key.public()));
            assert_eq!((again.key(), again.value()), (&b"k"[..], value.unwrap_or_default()));
            assert_eq!(again.tombstone, value.is_none());
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let record = record(Some(b"value"));
        let key = NodeKey::from_seed([1; 32]).public();
        for bit in 0..record.bytes().len() * 8 {
            let mut bytes = record.bytes().to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let accepted = Record::parse(bytes.into()).is_ok_and(|r| r.verify(&key));
            assert!(!accepted, "bit {bit}");
        }
    }

    #[test]
    fn a_cached_verification_is_not_returned_for_another_key() {
        let record = record(Some(b"value"));
        let [own, other] = [1, 2].map(|seed| NodeKey::from_seed([seed; 32]).public());
        assert_eq!([other, own, other].map(|key| record.verify(&key)), [false, true, false]);
    }

    #[test]
    fn a_cut_record_is_refused() {
        let record = record(Some(b"value"));
        for len in 0..record.bytes().len() {
            assert!(Record::parse(record.bytes().slice(..len)).is_err());
        }
    }
}
