//! The records that bound a cluster's history. The module `retired` describes how they work
//! together.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{Hash, NetworkId, NodeId, ServiceId};

use super::{Body, Kind, RingId};
use crate::extension::{Extension, Fields, encode, extension};
use crate::keys::PublicKey;
use crate::record::Record;

/// The compact form of many removals. Each listed id is removed permanently. Key: SHA-256 of the
/// value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retirement {
    /// Removed networks.
    pub networks: BTreeSet<NetworkId>,
    /// Their VNIs, which are never used again.
    pub vnis: BTreeSet<u32>,
    /// Removed services.
    pub services: BTreeSet<ServiceId>,
    /// Removed workers, by the token that admitted them. They still count against its use limit.
    pub nodes: BTreeMap<Option<PublicKey>, BTreeSet<NodeId>>,
    /// The keys of removed stacks' records, each with its last dead revision.
    #[serde(skip)]
    pub revisions: BTreeMap<KeyId, u64>,
}

/// A digest of a record's kind and key.
pub(crate) type KeyId = [u8; 16];

pub(crate) fn key_id(kind: Kind, key: &[u8]) -> KeyId {
    Hash::of(&[&(kind as u16).to_le_bytes(), key]).truncated()
}

impl Retirement {
    /// The maximum number of ids of one type in a record. A record must fit into the hello reply
    /// that tells a listed node of its removal.
    pub const MAX: usize = 512;

    /// Whether it lists `node`.
    pub fn lists(&self, node: NodeId) -> bool {
        self.nodes.values().any(|nodes| nodes.contains(&node))
    }
}

/// Restates which ranges of a ring a manager owns, so that the grants that gave it those ranges can
/// be dropped. New grants name this record's key as their parent. Key: SHA-256 of the value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingBase {
    /// The ring.
    pub ring: RingId,
    /// One more than the highest generation that the writer knew in this ring. A base overrides
    /// bases of lower generations, and the grants derived from them.
    pub generation: u64,
    /// The owner.
    pub holder: NodeId,
    /// The first and last index of each range.
    pub ranges: Vec<(u128, u128)>,
}

impl RingBase {
    /// The most ranges in a record.
    pub const MAX: usize = 1_024;
}

/// Lists the authority records that stay valid when a manager is removed or demoted. If compaction
/// has left gaps in the manager's hash chain, the [`Removal`](super::Removal) refers to manifests
/// instead of the chain's tips. Key: SHA-256 of the value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The hashes of the records that stay valid.
    pub records: Vec<Hash>,
}

impl Manifest {
    /// The most hashes in a record.
    pub const MAX: usize = 2_000;
}

/// A manager's acknowledgement that it stores a set of retirements and ring bases. The manager can
/// then copy those records if it later removes their writer. Key: empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetirementAck {
    /// The [digest](crate::Retired::digest) of the acknowledged records.
    pub digest: Hash,
}

macro_rules! content_addressed {
    ($name:ident) => {
        impl Body for $name {
            const KIND: Kind = Kind::$name;

            fn key(&self) -> Vec<u8> {
                Hash::of(&[&encode(self, Fields::default())]).as_bytes().to_vec()
            }

            fn matches_key(&self, record: &Record) -> bool {
                content_id(record).is_some()
            }
        }
    };
}

extension!(Retirement, tagged: [2 => revisions]);
impl Extension for RingBase {}
impl Extension for Manifest {}

content_addressed!(Retirement);
content_addressed!(RingBase);
content_addressed!(Manifest);

impl Extension for RetirementAck {}

impl Body for RetirementAck {
    const KIND: Kind = Kind::RetirementAck;

    fn key(&self) -> Vec<u8> {
        Vec::new()
    }
}

/// The SHA-256 of a record's value, if that is its key.
pub(crate) fn content_id(record: &Record) -> Option<Hash> {
    Some(Hash::of(&[record.value()])).filter(|id| id.as_bytes() == record.key())
}
