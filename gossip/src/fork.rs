//! Proof that one identity runs on two machines, or that its disk was rolled back: two records
//! signed for one log position.
//!
//! The node that detects a fork writes the proof to its own log, which replicates it. Until the
//! forked node opens a higher epoch, it neither grants nor allocates addresses. Its existing
//! allocations stay.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use types::NodeId;

use crate::body::{Body, Kind};
use crate::extension::Extension;
use crate::hlc::Hlc;
use crate::keys::PublicKey;
use crate::log::LogPosition;
use crate::record::Record;

/// Two different records that one key signed for the same log position. Key: the node's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The record with the lower hash.
    pub first: Record,
    /// The second record.
    pub second: Record,
    /// The addresses at which the reporter saw the node, for display.
    pub addresses: Vec<IpAddr>,
}

impl Fork {
    /// The maximum number of addresses in one proof.
    pub(crate) const MAX_ADDRESSES: usize = 4;

    /// The fork that two records prove, if they do; their signatures are not verified.
    pub fn from_conflict(a: &Record, b: &Record) -> Option<Self> {
        if a.origin != b.origin || a.at() != b.at() || a == b {
            return None;
        }
        let (first, second) = if a.hash() < b.hash() { (a, b) } else { (b, a) };
        Some(Self { first: first.clone(), second: second.clone(), addresses: Vec::new() })
    }

    /// The node whose log forked.
    pub fn node(&self) -> NodeId {
        self.first.origin
    }

    /// The log position of both records.
    pub fn at(&self) -> LogPosition {
        self.first.at()
    }

    /// The earlier timestamp of the two records.
    pub(crate) fn signed(&self) -> Hlc {
        self.first.hlc.min(self.second.hlc)
    }

    /// Whether the proof is valid: the records conflict, and the node's `key` signed both.
    pub fn verify(&self, key: &PublicKey) -> bool {
        Self::from_conflict(&self.first, &self.second).is_some()
            && self.first.verify(key)
            && self.second.verify(key)
    }

    /// Whether it fits into a record.
    pub(crate) fn fits(&self) -> bool {
        let len = self.first.bytes().len() + self.second.bytes().len();
        len + Self::MAX_ADDRESSES * ADDRESS_LEN + OVERHEAD <= Record::MAX_VALUE
    }

    /// Sets the addresses at which the node was seen.
    pub(crate) fn with_addresses(mut self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        self.addresses = addresses.into_iter().take(Self::MAX_ADDRESSES).collect();
        self
    }
}

impl Extension for Fork {}

impl Body for Fork {
    const KIND: Kind = Kind::Fork;

    fn key(&self) -> Vec<u8> {
        self.node().as_bytes().to_vec()
    }
}

/// The maximum encoded length of an address, in bytes.
const ADDRESS_LEN: usize = 17;
/// An upper bound for the length prefixes, in bytes.
const OVERHEAD: usize = 32;
