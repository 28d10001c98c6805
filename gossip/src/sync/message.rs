//! The messages of anti-entropy and push. All have size limits.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{Hash, NodeId};

use crate::log::{Log, LogPosition};
use crate::record::{Record, RecordKey};
use crate::store::Store;
use crate::wire::{self, DecodeError};

/// An anti-entropy request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncRequest {
    /// Asks whether both nodes have the same records.
    Compare {
        /// The digest of the requester's store.
        digest: [u8; 16],
    },
    /// The records of a log above an epoch and version.
    Range {
        /// The node that wrote the log.
        origin: NodeId,
        /// Only records above this position are requested. A resumed request gives the last
        /// position received.
        above: LogPosition,
    },
    /// The live entries of a log as of the responder's complete version.
    Listing {
        /// The node that wrote the log.
        origin: NodeId,
        /// The last key that the requester has received of this listing.
        after: Option<RecordKey>,
    },
    /// The records that a listing named.
    Fetch {
        /// The node that wrote the log.
        origin: NodeId,
        /// Their keys, at most [`SyncRequest::MAX_KEYS`].
        keys: Vec<RecordKey>,
    },
    /// A [`Range`](Self::Range) request that also asks for as many further logs as fit into the
    /// reply.
    Ranges {
        /// The node that wrote the log.
        origin: NodeId,
        /// Only records above this position are requested.
        above: LogPosition,
        /// Further logs and their positions, at most [`SyncRequest::MAX_LOGS`].
        further: BTreeMap<NodeId, LogPosition>,
    },
    /// A [`Compare`](Self::Compare) whose reply omits the logs in equal buckets.
    CompareBuckets {
        /// The digest of the requester's store.
        digest: [u8; 16],
        /// One hash per bucket. The buckets divide the node ids into equal ranges.
        buckets: Vec<[u8; 16]>,
    },
}

/// A comparison of digests without a connection.
///
/// It is encrypted and sent like a SWIM packet. It is shorter than a SWIM header, so neither is
/// mistaken for the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DigestDatagram {
    /// The sender's digest, with a request for the receiver's.
    Request([u8; 16]),
    /// The sender's digest.
    Reply([u8; 16]),
}

impl DigestDatagram {
    const LEN: usize = 17;

    pub(crate) fn encode(&self) -> Vec<u8> {
        wire::encode(self)
    }

    /// Decodes a digest datagram; `None` if `bytes` are not one.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        (bytes.len() == Self::LEN).then(|| wire::decode::<Self, MAX_MESSAGE>(bytes).ok())?
    }
}

/// The answer to a [`SyncRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncReply {
    /// Both nodes have the same records.
    Equal,
    /// The records differ. Summarizes every log of the responder, or those in the buckets that
    /// differ.
    Summaries(Vec<Summary>),
    /// A part of a log.
    Range(LogPart),
    /// One page of the live entries as of `head`, in order of key.
    Listing {
        /// The node that wrote the log.
        origin: NodeId,
        /// The signed record at the responder's complete version.
        head: Record,
        /// The entries.
        entries: Vec<ListingEntry>,
        /// Whether there are more after the last one.
        more: bool,
    },
    /// The records asked for, as many as fit.
    Records {
        /// The node that wrote the log.
        origin: NodeId,
        /// Epoch and version up to which the responder's copy is complete.
        complete: (u64, u64),
        /// In order of key.
        records: Vec<Record>,
    },
    /// The responder does not serve this requester, or cannot serve this request.
    Unavailable,
    /// Parts of several logs.
    Ranges {
        /// The part of the first requested log.
        first: LogPart,
        /// The parts of as many further logs as fit.
        further: Vec<LogPart>,
    },
}

/// The records of a log above a given position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPart {
    /// The node that wrote the log.
    pub origin: NodeId,
    /// The signed record at the responder's complete version.
    pub head: Option<Record>,
    /// The records, in order. The last part ends with the strays, which the head does not cover.
    pub records: Vec<Record>,
    /// Whether there is more above the last one.
    pub more: bool,
}

impl LogPart {
    /// Bytes that its records take in a message, at most.
    pub(crate) fn size(&self) -> usize {
        self.head
            .iter()
            .chain(&self.records)
            .map(|record| record.bytes().len() + RECORD_PREFIX)
            .sum()
    }
}

/// The key, version and hash of a live record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingEntry {
    /// Its kind and key.
    pub key: RecordKey,
    /// Its version.
    pub version: u64,
    /// Its [content hash](Record::content_hash).
    pub hash: Hash,
}

/// A summary of one node's copy of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The node that wrote the log.
    pub origin: NodeId,
    /// Epoch and version up to which it is complete; zeros if nothing is proved.
    pub complete: (u64, u64),
    /// Epoch and version of the highest record held.
    pub head: (u64, u64),
    /// The first half of the log's [digest](Log::digest).
    pub root: [u8; 16],
}

impl Summary {
    /// The summaries of every log, in order of origin.
    pub(crate) fn all(store: &Store) -> impl Iterator<Item = Self> {
        store.logs().map(|(origin, log)| Self::of_log(origin, log))
    }

    /// The summary of one log.
    pub(crate) fn for_origin(store: &Store, origin: NodeId) -> Option<Self> {
        Some(Self::of_log(origin, store.log(origin)?))
    }

    fn of_log(origin: NodeId, log: &Log) -> Self {
        Self {
            origin,
            complete: log.complete(),
            head: log.head().map_or((0, 0), Record::at),
            root: log.digest().truncated(),
        }
    }

    /// Whether both copies have the same records, regardless of how far each is proved.
    pub(crate) fn same_records(&self, other: &Self) -> bool {
        (self.origin, self.head, self.root) == (other.origin, other.head, other.root)
    }

    /// Whether the copy `other` may have records that this copy lacks. Two copies that are complete
    /// up to the same position can still differ, by their strays or by a fork.
    pub(crate) fn lacks(&self, other: &Self) -> bool {
        let whole = |summary: &Self| summary.complete == summary.head;
        let same_place = other.head == self.head && whole(other);
        let behind_us = whole(self) && other.head <= self.head && !same_place;
        !self.same_records(other) && !behind_us
    }
}

/// A hash over all logs except overfull ones, of which peers may hold different parts.
pub(crate) fn digest(store: &Store) -> [u8; 16] {
    store.digest()
}

macro_rules! message {
    ($name:ident) => {
        impl $name {
            /// Longest encoding, in bytes.
            pub const MAX_LEN: usize = MAX_MESSAGE;

            /// The bytes of the message.
            pub fn encode(&self) -> Vec<u8> {
                wire::encode(self)
            }

            /// Reads a message. Records in it are well formed; their signatures are not verified.
            ///
            /// # Errors
            /// Too long, malformed, or bytes left over.
            pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
                wire::decode::<Self, MAX_MESSAGE>(bytes)
            }
        }
    };
}

message!(SyncRequest);
message!(SyncReply);

impl SyncRequest {
    /// Most keys of a [`Fetch`](Self::Fetch).
    pub const MAX_KEYS: usize = 512;
    /// Most further logs of a [`Ranges`](Self::Ranges).
    pub const MAX_LOGS: usize = 64;
}

/// The bytes of a push.
pub fn encode_push(records: &[Record]) -> Vec<u8> {
    wire::encode(&records)
}

/// Reads a push. The records are well formed; their signatures are not verified.
///
/// # Errors
/// Too long, malformed, or bytes left over.
pub fn decode_push(bytes: &[u8]) -> Result<Vec<Record>, DecodeError> {
    wire::decode::<Vec<Record>, MAX_MESSAGE>(bytes)
}

/// As many of `records` as fit in one message, and whether some did not. One always fits.
pub(crate) fn fill<'a>(records: impl IntoIterator<Item = &'a Record>) -> (Vec<Record>, bool) {
    let mut taken = Vec::new();
    let mut len = 0;
    for record in records {
        if len > 0 && len + record.bytes().len() > CHUNK {
            return (taken, true);
        }
        len += record.bytes().len() + RECORD_PREFIX;
        taken.push(record.clone());
    }
    (taken, false)
}

/// The target size of a message, so that bulk transfers yield to other streams.
pub(crate) const CHUNK: usize = 256 * 1024;
/// Most summaries in one reply, about 60 bytes each.
pub(crate) const MAX_SUMMARIES: usize = 7_000;
/// The maximum size of a record's length prefix, in bytes.
const RECORD_PREFIX: usize = 5;
const MAX_MESSAGE: usize = 512 * 1024;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn summary(complete: u64, head: u64, root: u8) -> Summary {
        let origin = NodeId::from_bytes([1; 16]);
        Summary { origin, complete: (1, complete), head: (1, head), root: [root; 16] }
    }

    #[test]
    fn a_complete_log_fetches_only_from_a_peer_that_is_ahead() {
        assert!(!summary(5, 5, 1).lacks(&summary(5, 5, 1)));
        assert!(!summary(5, 5, 1).lacks(&summary(4, 4, 2)));
        assert!(summary(5, 5, 1).lacks(&summary(5, 7, 2)), "extras");
        assert!(summary(4, 5, 1).lacks(&summary(3, 5, 2)), "not whole itself");
        assert!(!summary(4, 5, 1).lacks(&summary(3, 5, 1)), "the same, less proved");
        assert!(summary(5, 5, 1).lacks(&summary(5, 5, 2)), "strays, or a fork");
        assert!(!summary(5, 5, 1).lacks(&summary(4, 5, 2)), "the other is not whole");
    }

    #[test]
    fn requests_round_trip() {
        let origin = NodeId::from_bytes([1; 16]);
        for request in [
            SyncRequest::Compare { digest: [1; 16] },
            SyncRequest::Range { origin, above: (u64::MAX, 1) },
            SyncRequest::Ranges { origin, above: (1, 2), further: [(origin, (3, 4))].into() },
            SyncRequest::Listing { origin, after: Some((18, vec![1, 2])) },
            SyncRequest::Fetch { origin, keys: vec![(1, vec![]), (2, vec![3; 256])] },
        ] {
            assert_eq!(SyncRequest::decode(&request.encode()).expect("whole"), request);
        }
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = SyncRequest::decode(&bytes);
            let _ = SyncReply::decode(&bytes);
            let _ = decode_push(&bytes);
        }
    }
}
