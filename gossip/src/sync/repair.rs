//! Decides how a copy of a log must change to match a proved listing.
//!
//! A repair is atomic. Fetched records are staged, and the log changes only when all have arrived.
//! So a repair that is interrupted, or that waits for the origin, leaves a log that still matches
//! its complete head, and this node can keep serving it. Only retirements are inserted early.

use std::collections::{BTreeMap, BTreeSet};

use types::Size;

use super::message::{ListingEntry, SyncRequest};
use crate::body::Kind;
use crate::log::{MAX_STRAY, MAX_STRAYS};
use crate::record::{Record, RecordKey};
use crate::size::tolerated;
use crate::store::Store;

/// A proved listing, and the records that were fetched for it.
pub(super) struct Repair {
    /// The record whose live root proves the listing.
    pub(super) head: Record,
    entries: BTreeMap<RecordKey, ListingEntry>,
    staged: BTreeMap<RecordKey, Record>,
}

/// The next step of a repair.
pub(super) enum Verdict {
    /// The records with these keys are needed.
    Fetch(Vec<RecordKey>),
    /// The origin has lost these records. The log keeps its complete head until the origin has
    /// taken them back.
    Lost(Vec<Record>),
    /// The listing can be applied.
    Apply,
}

impl Repair {
    pub(super) fn new(head: Record, entries: BTreeMap<RecordKey, ListingEntry>) -> Self {
        Self { head, entries, staged: BTreeMap::new() }
    }

    /// Stages `record` if it is listed, has a valid signature and is new. Returns whether it did.
    pub(super) fn stage(&mut self, store: &Store, record: &Record) -> bool {
        record.origin == self.head.origin
            && self.lists(record)
            && store.key_of(record.origin).is_some_and(|key| record.verify(&key))
            && self.staged.insert(record.record_key(), record.clone()).is_none()
    }

    pub(super) fn staged(&self) -> impl Iterator<Item = &Record> {
        self.staged.values()
    }

    /// Compares the listing with the store, which pushes may have changed since the last call.
    pub(super) fn verdict(&self, store: &Store) -> Verdict {
        let origin = self.head.origin;
        let log = store.log(origin).into_iter();
        let current = log.flat_map(|log| log.current_as_of(self.head.at()));
        let (listed, unlisted): (Vec<_>, Vec<_>) = current.partition(|record| self.lists(record));
        let mut lost = self.excess_strays(store, &unlisted);
        lost.extend(unlisted.into_iter().filter(|record| self.is_lost(store, record)).cloned());

        let mut present = BTreeSet::new();
        let mut size = Size::default();
        for record in listed.into_iter().chain(self.staged()) {
            if present.insert(record.record_key()) {
                size += record;
            }
        }
        // While records seem lost, only their keys and retirements are fetched. Those can refute
        // the loss, and the rest may be of no use.
        let disputed: BTreeSet<_> = lost.iter().map(Record::record_key).collect();
        let is_needed = |key: &&RecordKey| {
            !present.contains(*key)
                && (disputed.is_empty() || disputed.contains(*key) || Kind::is_copied(key.0))
        };
        let needed = self.entries.keys().filter(is_needed).take(SyncRequest::MAX_KEYS);
        let needed: Vec<_> = needed.cloned().collect();
        // The origin's quota bounds the staged records. Applying that many makes the log overfull.
        if !needed.is_empty() && !size.reaches(tolerated(store.share(origin))) {
            Verdict::Fetch(needed)
        } else if lost.is_empty() {
            Verdict::Apply
        } else {
            Verdict::Lost(lost)
        }
    }

    /// Takes the records that were current as of the head, but are not listed, out of the log.
    /// Returns those that did not become strays. Dropping one can uncover an earlier record, so
    /// this repeats until nothing changes.
    pub(super) fn drop_unlisted(&self, store: &mut Store) -> Vec<Record> {
        let is_dead = |record: &&Record| match self.entries.get(&record.record_key()) {
            None => record.is_lasting(),
            Some(entry) => {
                entry.hash != record.content_hash()
                    && (entry.version <= record.version || self.staged.contains_key(&entry.key))
            }
        };
        let mut dropped = Vec::new();
        loop {
            let log = store.log(self.head.origin).into_iter();
            let current = log.flat_map(|log| log.current_as_of(self.head.at()));
            let dead: Vec<_> = current.filter(is_dead).cloned().collect();
            if dead.is_empty() {
                return dropped;
            }
            for record in dead {
                if record.is_authority() && !store.retired().is_dead(&record) {
                    store.discard(&record);
                } else {
                    store.forget(&record);
                    dropped.push(record);
                }
            }
        }
    }

    /// The authority records that the listing omits, if they are too many to be kept as strays.
    /// They then stay in the log and are returned like lost records, so that no removal is evicted.
    fn excess_strays(&self, store: &Store, unlisted: &[&Record]) -> Vec<Record> {
        let is_lost = |record: &&Record| {
            record.is_authority()
                && record.bytes().len() <= MAX_STRAY
                && !self.entries.contains_key(&record.record_key())
                && !store.retired().is_dead(record)
        };
        let lost: Vec<_> = unlisted.iter().copied().filter(is_lost).cloned().collect();
        // The other half is left for the strays that other peers hold.
        if lost.len() > MAX_STRAYS / 2 { lost } else { Vec::new() }
    }

    fn lists(&self, record: &Record) -> bool {
        self.entries
            .get(&record.record_key())
            .is_some_and(|entry| entry.hash == record.content_hash())
    }

    /// Whether `record` is a manager's cluster-scope record that the listing omits or has in an
    /// older version. An intact log drops only dead records, so the manager has then written on top
    /// of an old backup.
    fn is_lost(&self, store: &Store, record: &Record) -> bool {
        let key = record.record_key();
        // A listing has no epochs, so only the fetched record shows for certain which is later.
        let is_later = match self.staged.get(&key) {
            Some(listed) => listed.at() < record.at(),
            None => self.entries.get(&key).is_none_or(|entry| entry.version < record.version),
        };
        is_later
            && record.is_cluster_scope()
            && store.was_manager(record.origin)
            && !store.retired().is_dead(record)
    }
}
