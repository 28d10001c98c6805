//! The local copy of one node's log: its live records, and the version up to which it is known to
//! be complete.

mod chains;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::OnceLock;

use types::{Diff, Hash, Size};

use self::chains::Chains;
use crate::body::{Kind, Role};
use crate::live::LiveSet;
use crate::packed_key::PackedKey;
use crate::record::{Record, RecordKey};

/// The stored records of one origin, all with valid signatures. Equal records give equal logs, in
/// any arrival order.
///
/// A log has holes where records were superseded or deleted. It is *complete* up to a version once
/// the live root in that version's signed head equals the live root of the stored records. Until
/// then superseded records are retained, because a peer that is complete up to an earlier version
/// still needs the state as of that version.
///
/// After a disk was restored or cloned, two records may have the same position. The origin's next
/// complete head decides which node-scope and cluster-scope records exist. Authority records that
/// no head covers are *strays*. Unless they are [retired](crate::Retired), they stay valid, are
/// replicated, and return to the log with the origin's next write.
///
/// The log of a removed node is *closed*. Some records were dropped permanently, so no head proves
/// the rest, and the log is the union of what nodes still store.
///
/// A clone shares its records and indexes with the original.
#[derive(Clone, Debug, Default)]
pub struct Log {
    /// The records of each key, ascending by [`order`]. The last is current. Earlier ones are
    /// retained until the log is complete up to their successor.
    chains: Chains,
    live: LiveSet,
    head: Option<Record>,
    complete_head: Option<Record>,
    /// Whether the log [matches](Self::matches) the complete head. Cached until a record at or
    /// below that head changes.
    matches_complete: OnceLock<bool>,
    /// The strays, by hash.
    strays: BTreeMap<Hash, Record>,
    /// The size of the live records in `chains`.
    size: Size,
    /// The size of the other records in `chains`: superseded ones, and tombstones that become
    /// holes.
    dead: Size,
    closed: bool,
    /// Whether the log was complete when it was closed.
    closed_whole: bool,
}

/// A position in a log: epoch and version.
pub type LogPosition = (u64, u64);

/// What [`Log::insert`] did.
#[derive(Debug)]
pub(crate) enum Placement {
    /// The record is now current. Holds the record that it superseded, if any.
    New(Option<Record>),
    /// The record is already superseded. It is kept until the log is complete past it.
    Stale,
    /// Already stored, or known to be dead.
    Known,
    /// Its origin's log is overfull.
    Overfull,
}

impl Log {
    /// The epoch of the highest record held; zero for an empty log.
    pub fn epoch(&self) -> u64 {
        self.head.as_ref().map_or(0, |record| record.epoch)
    }

    /// The position up to which all live records are stored; zeros if nothing is proved.
    pub fn complete(&self) -> LogPosition {
        self.complete_head.as_ref().map_or((0, 0), Record::at)
    }

    /// The signed record at the [`complete`](Self::complete) version, which proves completeness to
    /// others. Kept even when superseded or a tombstone.
    pub fn complete_head(&self) -> Option<&Record> {
        self.complete_head.as_ref()
    }

    /// The highest record held. Kept even when it is a tombstone.
    pub fn head(&self) -> Option<&Record> {
        self.head.as_ref()
    }

    /// The size of the live records, excluding strays.
    pub fn size(&self) -> Size {
        self.size
    }

    /// Whether the log has a complete head, and no record above it.
    pub fn is_complete(&self) -> bool {
        self.head.is_some() && self.head == self.complete_head
    }

    /// The current records in order of key, then the strays. Node-scope tombstones are omitted.
    pub fn live(&self) -> impl Iterator<Item = &Record> {
        let current = self.chains.values().filter_map(|chain| chain.last());
        current.filter(|record| record.is_lasting()).chain(self.strays())
    }

    /// Authority records that the complete head does not cover, in order of their hash.
    pub fn strays(&self) -> impl Iterator<Item = &Record> {
        self.strays.values()
    }

    /// The live records of one kind, in order of key, then the strays of that kind.
    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Record> {
        self.of_kinds(kind as u16..=kind as u16)
    }

    /// As [`of_kind`](Self::of_kind), for a range of kinds that need not be known.
    pub(crate) fn of_kinds(&self, kinds: RangeInclusive<u16>) -> impl Iterator<Item = &Record> {
        let last = *kinds.end();
        self.chains
            .current_from(PackedKey::new(*kinds.start(), &[]))
            .take_while(move |record| record.kind <= last)
            .filter(|record| record.is_lasting())
            .chain(self.strays().filter(move |record| kinds.contains(&record.kind)))
    }

    /// The authority records with this kind and [key](Record::key), in order of version, then the
    /// strays.
    pub(crate) fn authority_records<'a>(
        &'a self,
        kind: Kind,
        key: &[u8],
    ) -> impl Iterator<Item = &'a Record> {
        let kind = kind as u16;
        self.chains
            .current_from(PackedKey::new(kind, key))
            .take_while(move |record| record.kind == kind && record.record_key().1.starts_with(key))
            .chain(self.strays())
            .filter(move |record| record.kind == kind && record.key() == key)
    }

    /// The current record at `key`, which may be a tombstone.
    pub fn get(&self, key: &RecordKey) -> Option<&Record> {
        self.chains.get(&key.into()).last()
    }

    /// The [live](Self::live) records that differ in `newer`: for each key or stray, the old and
    /// the new one. If one log descends from a clone of the other, unchanged records cost nothing.
    pub fn changed<'a>(&'a self, newer: &'a Self) -> impl Iterator<Item = [Option<&'a Record>; 2]> {
        let current = self.chains.changed(&newer.chains);
        let live = current.map(|both| both.map(|held| held.filter(|record| record.is_lasting())));
        let strays = self.strays.changed(&newer.strays).map(|(_, both)| both);
        live.filter(|[old, new]| old != new).chain(strays)
    }

    /// The live records above `at`, in order.
    pub fn above(&self, at: LogPosition) -> Vec<&Record> {
        self.range(at, (u64::MAX, u64::MAX))
    }

    /// The records in the range (`after`, `to`] that were live as of `to`, in order. None is
    /// missing if the log is complete up to `to`.
    pub fn range(&self, after: LogPosition, to: LogPosition) -> Vec<&Record> {
        let mut found: Vec<_> = self.live_as_of(to).filter(|record| record.at() > after).collect();
        found.sort_by_key(|record| record.at());
        found
    }

    /// The current records above `at` in order, including tombstones and the head.
    pub(crate) fn unproved(&self, at: LogPosition) -> Vec<&Record> {
        let current = self.chains.values().filter_map(|chain| chain.last());
        let mut found: Vec<_> = current.filter(|record| record.at() > at).collect();
        found.sort_by_key(|record| record.at());
        let head = self.head.iter().filter(|head| head.at() > at && found.last() != Some(head));
        found.extend(head.collect::<Vec<_>>());
        found
    }

    /// The live set of the stored records.
    pub fn live_set(&self) -> &LiveSet {
        &self.live
    }

    /// The live root of the stored records.
    pub fn live_root(&self) -> Hash {
        self.live.root()
    }

    /// A hash over all live records, including strays.
    pub fn digest(&self) -> Hash {
        if self.strays.is_empty() {
            return self.live_root();
        }
        let root = self.live_root();
        let strays = self.strays.keys().map(|hash| hash.as_bytes().as_slice());
        Hash::of(&[root.as_bytes().as_slice()].into_iter().chain(strays).collect::<Vec<_>>())
    }

    /// The live set as of `at`, for comparison with the live root of the record there. Meaningful
    /// from the complete head upward.
    pub fn live_set_at(&self, at: LogPosition) -> LiveSet {
        match &self.head {
            Some(head) if head.at() > at => self.live_as_of(at).collect(),
            _ => self.live.clone(),
        }
    }

    /// Whether the records that were live as of `head` are those that its live root names.
    ///
    /// The result can be `false` even for the complete head, if a repair has changed records below
    /// that head and could not prove a later one.
    pub(crate) fn matches(&self, head: &Record) -> bool {
        let compare = || self.live_set_at(head.at()).root() == head.live_root();
        if self.complete_head() == Some(head) {
            *self.matches_complete.get_or_init(compare)
        } else {
            compare()
        }
    }

    /// Whether this exact record is stored, as a current record, a superseded one or a stray.
    pub fn holds(&self, record: &Record) -> bool {
        self.chains.get(&PackedKey::of(record)).contains(record)
            || (record.is_authority() && self.strays.get(&record.hash()) == Some(record))
    }

    /// A different stored record at the same position, which proves a fork. Above the complete
    /// position, only the head is compared.
    pub fn rival(&self, record: &Record) -> Option<&Record> {
        let at = record.at();
        let is_rival = |held: &&Record| held.at() == at && *held != record;
        let heads = self.head.iter().chain(&self.complete_head);
        heads.into_iter().find(is_rival).or_else(|| {
            let settled = at <= self.complete();
            let held = self.chains.values().flatten().chain(self.strays());
            settled.then_some(held).and_then(|mut held| held.find(is_rival))
        })
    }

    /// The hash of the last stored record of a chained kind. Range grants are not chained.
    pub fn authority_tip(&self) -> Option<Hash> {
        let records = Kind::CHAIN.into_iter().flat_map(|kind| self.of_kind(kind));
        records.max_by(|a, b| order(a, b)).map(Record::hash)
    }

    /// An empty, closed log for a removed node.
    pub(crate) fn closed() -> Self {
        Self { closed: true, ..Self::default() }
    }

    /// Closes the log of a removed node. Keeps the records that `outlives` accepts, and returns the
    /// others.
    pub(crate) fn close(&mut self, outlives: impl Fn(&Record) -> bool) -> Vec<Record> {
        let log = std::mem::replace(self, Self::closed());
        self.closed_whole = log.is_complete();
        let held = log.chains.values().flat_map(|chain| match chain.last() {
            Some(last) if !last.is_authority() => &chain[chain.len() - 1..],
            _ => chain,
        });
        let held =
            held.cloned().chain(log.strays.into_values()).chain(log.complete_head).chain(log.head);
        let (kept, dropped): (Vec<_>, Vec<_>) = held.partition(outlives);
        for record in kept {
            self.insert(record);
        }
        dropped
    }

    /// Whether the log was complete when it was closed.
    pub(crate) fn was_whole(&self) -> bool {
        self.closed_whole
    }

    /// Reopens the log when its origin's removal becomes invalid. The dropped records are treated
    /// as not received yet.
    pub(crate) fn reopen(&mut self) {
        self.closed = false;
        self.closed_whole = false;
    }

    /// Adds a record to a closed log. If two authority records have the same key, the higher one is
    /// current and the other is a stray, in either arrival order.
    fn insert_into_closed(&mut self, record: Record) -> Placement {
        if self.holds(&record) {
            return Placement::Known;
        }
        let current = self.get(&record.record_key()).filter(|_| record.is_authority()).cloned();
        if let Some(current) = current {
            if order(&current, &record).is_gt() {
                return self.set_aside(record);
            }
            self.discard(&current);
        }
        self.place(record)
    }

    pub(crate) fn insert(&mut self, record: Record) -> Placement {
        if self.closed {
            return self.insert_into_closed(record);
        }
        if self.complete_head.as_ref().is_some_and(|head| record.at() <= head.at()) {
            return self.set_aside(record);
        }
        self.place(record)
    }

    /// Inserts a record from a proved listing. It may be below the complete head, if the origin has
    /// rewritten its log.
    pub(crate) fn insert_listed(&mut self, record: Record) -> Placement {
        self.place(record)
    }

    /// Removes `record` from the strays, before it is [inserted again](Self::insert_listed).
    pub(crate) fn readmit(&mut self, record: &Record) {
        if record.is_authority() {
            self.strays.remove(&record.hash());
        }
    }

    /// Handles a record that cannot enter the log, usually because it is below the complete head
    /// but not covered by it. An authority record becomes a stray, within the limits `MAX_STRAY`
    /// and `MAX_STRAYS`. Any other record is dropped.
    fn set_aside(&mut self, record: Record) -> Placement {
        if !record.is_authority() || record.bytes().len() > MAX_STRAY || self.holds(&record) {
            return Placement::Known;
        }
        let hash = record.hash();
        self.strays.insert(hash, record);
        if self.strays.len() > MAX_STRAYS {
            // Evicting the highest hash leaves the same strays on every node, in any arrival order.
            self.strays.pop_last();
        }
        if self.strays.contains_key(&hash) { Placement::New(None) } else { Placement::Known }
    }

    fn place(&mut self, record: Record) -> Placement {
        let key = PackedKey::of(&record);
        let chain = self.chains.get(&key);
        let at = match chain.binary_search_by(|held| order(held, &record)) {
            Ok(_) => return Placement::Known,
            Err(at) => at,
        };
        let before = at.checked_sub(1).map(|before| chain[before].clone());
        let is_current = at == chain.len();
        if !is_current && self.dead.reaches(MAX_DEAD) {
            return Placement::Known;
        }
        self.chains.edit(key, |chain| chain.insert(at, record.clone()));
        if record.at() <= self.complete() {
            self.matches_complete.take();
        }
        if let Some(before) = before.as_ref().filter(|before| is_current && before.is_lasting()) {
            self.size -= before;
            self.dead += before;
        }
        if is_current && record.is_lasting() {
            self.size += &record;
        } else {
            self.dead += &record;
        }
        if self.head.as_ref().is_none_or(|head| order(head, &record).is_lt()) {
            self.head = Some(record.clone());
        }
        if !is_current {
            return Placement::Stale;
        }
        self.live.apply(&record);
        Placement::New(before)
    }

    /// The live set as it will be after [`absorb`](Self::absorb).
    pub(crate) fn whole_live_set(&self) -> LiveSet {
        if !self.can_absorb() {
            return self.live.clone();
        }
        let mut whole = self.clone();
        whole.absorb();
        whole.live
    }

    /// Whether any stray can return to the log. A stray whose key another record occupies stays a
    /// stray permanently.
    pub(crate) fn can_absorb(&self) -> bool {
        self.strays().any(|stray| self.get(&stray.record_key()).is_none())
    }

    /// Moves the strays back into the log, before its origin writes a head that covers them.
    pub(crate) fn absorb(&mut self) {
        for (hash, stray) in std::mem::take(&mut self.strays) {
            if self.get(&stray.record_key()).is_some() {
                self.strays.insert(hash, stray);
            } else {
                self.place(stray);
            }
        }
    }

    /// Marks the log complete up to `head`. Returns what was dropped: records superseded at or
    /// below `head`, and tombstones that become holes. Nothing happens if `head` is not stored, or
    /// if the log is already complete up to it.
    pub(crate) fn mark_complete(&mut self, head: &Record) -> Vec<Record> {
        let at = head.at();
        let known = self.complete_head.as_ref().is_some_and(|complete| complete.at() >= at);
        if known || !(self.holds(head) || self.head.as_ref() == Some(head)) {
            return Vec::new();
        }
        let former = self.complete_head.replace(head.clone());
        let mut dropped: Vec<_> = former.into_iter().filter(|head| !head.is_lasting()).collect();
        dropped.extend(self.drop_dead(at));
        dropped.retain(|record| Some(record) != self.complete_head.as_ref());
        dropped
    }

    /// Drops the retained superseded records and tombstones if they have reached their limit, which
    /// happens only while no head proves the log. Anti-entropy fetches any that are needed again.
    pub(crate) fn shed(&mut self) -> Vec<Record> {
        if !self.dead.reaches(MAX_DEAD) {
            return Vec::new();
        }
        self.drop_dead((u64::MAX, u64::MAX))
    }

    /// Drops what is superseded at or below `at`, and the tombstones there that become holes.
    fn drop_dead(&mut self, at: LogPosition) -> Vec<Record> {
        self.matches_complete.take();
        let mut dropped = Vec::new();
        for key in self.chains.dying() {
            let chain = self.chains.get(&key);
            let settled = chain.partition_point(|record| record.at() <= at);
            let hole = settled > 0 && !chain[settled - 1].is_lasting();
            let dead = if hole { settled } else { settled.saturating_sub(1) };
            if dead > 0 {
                self.chains.edit(key, |chain| dropped.extend(chain.drain(..dead)));
            }
        }
        for record in &dropped {
            self.dead -= record;
        }
        dropped
    }

    /// Removes a record that a complete head does not cover. An authority record becomes a stray;
    /// any other is dropped.
    pub(crate) fn discard(&mut self, record: &Record) {
        if self.remove(record) {
            let _ = self.set_aside(record.clone());
        }
    }

    /// Drops a dead record, even an authority record or a stray.
    pub(crate) fn forget(&mut self, record: &Record) {
        self.remove(record);
        self.readmit(record);
    }

    /// Takes a record out of its chain. Returns whether it was there.
    fn remove(&mut self, record: &Record) -> bool {
        let key = PackedKey::of(record);
        let Some(at) = self.chains.get(&key).iter().position(|held| held == record) else {
            return false;
        };
        self.chains.edit(key.clone(), |chain| drop(chain.remove(at)));
        self.matches_complete.take();
        let chain = self.chains.get(&key);
        if at == chain.len() && record.is_lasting() {
            self.size -= record;
        } else {
            self.dead -= record;
        }
        match chain.last().cloned() {
            Some(last) => {
                if at == chain.len() && last.is_lasting() {
                    self.dead -= &last;
                    self.size += &last;
                }
                self.live.apply(&last);
            }
            None => self.live.put(record.record_key(), None),
        }
        if self.head.as_ref() == Some(record) {
            let held = self.chains.values().flatten().chain(&self.complete_head);
            self.head = held.max_by(|a, b| order(a, b)).cloned();
        }
        true
    }

    /// Whether the head's live root equals that of the stored records.
    pub(crate) fn head_proves(&self) -> bool {
        self.head.as_ref().is_some_and(|head| head.live_root() == self.live_root())
    }

    /// The record that was current at each key as of `at`, including tombstones.
    pub(crate) fn current_as_of(&self, at: LogPosition) -> impl Iterator<Item = &Record> {
        let chains = self.chains.values();
        chains.filter_map(move |chain| chain.iter().rfind(|record| record.at() <= at))
    }

    fn live_as_of(&self, at: LogPosition) -> impl Iterator<Item = &Record> {
        self.current_as_of(at).filter(|record| record.is_lasting())
    }
}

/// The order of a log. The hash only decides between two records that a forked disk signed for one
/// version.
fn order(a: &Record, b: &Record) -> Ordering {
    a.at().cmp(&b.at()).then_with(|| a.hash().cmp(&b.hash()))
}

/// The maximum number of strays per log. `MAX_STRAY` is the maximum length of one, in bytes.
pub(crate) const MAX_STRAYS: usize = 128;
pub(crate) const MAX_STRAY: usize = 1024;
/// The limit on superseded records and tombstones per log. The records of one message may exceed it
/// briefly.
const MAX_DEAD: Size = Role::Worker.share();

#[cfg(test)]
mod tests;
