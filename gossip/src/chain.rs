//! The hash chain of one log's authority records (kinds 1 to 3, and 5). Each holds the hash of the
//! previous one.
//!
//! A record's hash therefore identifies it and all its predecessors, and the signer cannot insert
//! one later. A record whose predecessor is missing proves nothing and is never referenced, because
//! its signer might be withholding the predecessor for later use.

use std::collections::{BTreeMap, BTreeSet};

use types::Hash;

use crate::body::{Admission, Body, Kind, Removal};
use crate::log::{Log, LogPosition};
use crate::record::{Draft, Record};

/// The predecessor of each well-formed authority record of one log, by hash.
#[derive(Default)]
pub(crate) struct Chain(BTreeMap<Hash, Link>);

struct Link {
    at: LogPosition,
    previous: Option<Hash>,
}

impl Chain {
    pub(crate) fn of(log: &Log) -> Self {
        let records = Kind::CHAIN.into_iter().flat_map(|kind| log.of_kind(kind));
        let link = |record: &Record| {
            let previous = predecessor(record)?;
            Some((record.hash(), Link { at: record.at(), previous }))
        };
        Self(records.filter_map(link).collect())
    }

    /// The number of records.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether it has the record with this hash.
    pub(crate) fn holds(&self, hash: &Hash) -> bool {
        self.0.contains_key(hash)
    }

    /// The last record of each branch that is stored without gaps, highest position first and at
    /// most `MAX_TIPS`. Only a forked log has several.
    pub(crate) fn tips(&self) -> Vec<Hash> {
        let mut followers: BTreeMap<Hash, Vec<Hash>> = BTreeMap::new();
        let mut whole = Vec::new();
        for (hash, link) in &self.0 {
            match link.previous {
                Some(previous) => followers.entry(previous).or_default().push(*hash),
                None => whole.push(*hash),
            }
        }
        let mut tips = Vec::new();
        while let Some(hash) = whole.pop() {
            match followers.get(&hash) {
                Some(next) => whole.extend(next),
                None => tips.push((self.0[&hash].at, hash)),
            }
        }
        tips.sort();
        tips.into_iter().rev().take(MAX_TIPS).map(|(_, hash)| hash).collect()
    }

    /// The stored records among `tips` and their predecessors, and whether all of them are stored.
    pub(crate) fn up_to(&self, tips: &[Hash]) -> (BTreeSet<Hash>, bool) {
        let mut found = BTreeSet::new();
        let mut is_whole = true;
        for tip in tips {
            let mut next = Some(*tip);
            while let Some(hash) = next {
                let Some(link) = self.0.get(&hash) else {
                    is_whole = false;
                    break;
                };
                let is_new = found.insert(hash);
                next = link.previous.filter(|_| is_new);
            }
        }
        (found, is_whole)
    }
}

/// The predecessor that an authority record names; `None` if the record is malformed.
fn predecessor(record: &Record) -> Option<Option<Hash>> {
    match Kind::from_u16(record.kind)? {
        Kind::Genesis => Some(None),
        Kind::Admission => Admission::read(record).map(|admission| admission.previous),
        Kind::Removal | Kind::Demotion => Removal::read(record).map(|removal| removal.previous),
        _ => None,
    }
}

/// A draft of `record` with `previous` as its predecessor. `None` unless it is an admission,
/// removal or demotion.
pub(crate) fn relink(previous: Hash, record: &Record) -> Option<Draft> {
    let previous = Some(previous);
    let kind = Kind::from_u16(record.kind)?;
    let draft = match kind {
        Kind::Admission => Admission { previous, ..Admission::decode(record).ok()? }.draft(),
        Kind::Removal | Kind::Demotion => {
            Removal { previous, ..Removal::decode(record).ok()? }.draft()
        }
        _ => return None,
    };
    Some(Draft { kind: kind as u16, ..draft })
}

/// Whether a record is chained.
pub(crate) fn is_chained(record: &Record) -> bool {
    Kind::CHAIN.iter().any(|kind| *kind as u16 == record.kind)
}

/// Whether a record can change the membership or the set of retired objects.
pub(crate) fn affects_membership(record: &Record) -> bool {
    is_chained(record) || Kind::is_copied(record.kind)
}

/// The maximum number of tips in a removal. The tips at the highest log positions are chosen.
pub(crate) const MAX_TIPS: usize = 16;
