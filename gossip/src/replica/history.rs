//! Recovery of cluster-scope records that this node wrote, its disk lost, and peers still hold.
//!
//! A signed head lists everything that is live in a log, and peers drop what it does not list. A
//! node that writes on top of an old backup signs such a head without the networks, services and
//! policies that it created after the backup. Three rules keep those records:
//!
//! 1. A log loses a cluster-scope key only if it is [retired](crate::Retired), because deletions
//!    stay as tombstones. A peer that finds an unretired cluster-scope record missing from a
//!    listing keeps that record, and pushes it to its origin (`sync::session`).
//! 2. The origin adds these records to its log unchanged, in its next write. Where both versions of
//!    the log changed one key, the record with the higher epoch and version stays.
//! 3. Peers older than 0.2 do not follow rule 1. So the origin hides its log until peers have shown
//!    their copies of it and a head covers what they had.

use std::collections::BTreeMap;

use super::Replica;
use crate::log::{Log, LogPosition};
use crate::record::{Record, RecordKey};
use crate::sync::SyncReply;

/// This node's own records that came back from peers and are not in its log yet.
#[derive(Default)]
pub(super) struct ReturnedRecords(BTreeMap<RecordKey, Record>);

impl ReturnedRecords {
    /// The records that `log` lacks and that a head at `head` can cover.
    pub(super) fn missing_from<'a>(
        &'a self,
        log: &'a Log,
        head: LogPosition,
    ) -> impl Iterator<Item = &'a Record> {
        self.0.values().filter(move |record| record.at() <= head && is_missing(log, record))
    }
}

impl Replica {
    /// Remembers those of a peer's `records` that belong to this node's own log and are missing
    /// from its disk.
    pub(super) fn note_returned<'a>(&mut self, records: impl IntoIterator<Item = &'a Record>) {
        let Some(log) = self.store.log(self.node) else { return };
        let own = |record: &&Record| record.origin == self.node && record.is_cluster_scope();
        let retired = self.store.retired();
        let is_lost = |record: &&Record| is_missing(log, record) && !retired.is_dead(record);
        for record in records.into_iter().filter(own).filter(is_lost) {
            let key = record.record_key();
            if self.returned.0.get(&key).is_some_and(|known| known.at() >= record.at()) {
                continue;
            }
            if !record.verify(&self.key.public()) {
                // The store reports the forgery. The rest of this message is not worth verifying.
                return;
            }
            self.returned.0.insert(key, record.clone());
        }
    }

    /// As [`note_returned`](Self::note_returned), for the records in an anti-entropy reply.
    pub(super) fn note_returned_in(&mut self, reply: &SyncReply) {
        match reply {
            SyncReply::Range(part) => self.note_returned(&part.records),
            SyncReply::Ranges { first, further } => {
                self.note_returned(
                    [first].into_iter().chain(further).flat_map(|range| &range.records),
                );
            }
            _ => {}
        }
    }

    /// Forgets the returned records that the log holds or has superseded.
    pub(super) fn prune_returned(&mut self) {
        if let Some(log) = self.store.log(self.node) {
            self.returned.0.retain(|_, record| is_missing(log, record));
        }
    }

    /// Whether returned records wait for this node's next write.
    pub(super) fn has_returned(&self) -> bool {
        let Some(log) = self.store.log(self.node) else { return false };
        let head = log.head().map_or((0, 0), Record::at);
        self.returned.missing_from(log, head).next().is_some()
    }

    /// Whether this node hides its log from peers (rule 3). A log in its first epoch is never
    /// hidden, because any write before peers have replied opens a higher epoch.
    pub(super) fn hides_own_log(&self) -> bool {
        let raised = self.store.log(self.node).is_some_and(|log| log.epoch() > 1);
        raised && (self.asking.is_some() || self.raise || self.has_returned())
    }
}

fn is_missing(log: &Log, record: &Record) -> bool {
    log.get(&record.record_key()).is_none_or(|current| current.at() < record.at())
}
