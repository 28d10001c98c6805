//! Bounds the history in this node's log: lists old removals in [`Retirement`] records, and drops
//! the records that are then dead.
//!
//! - A manager lists the removals in its own log, except the most recent [`TAIL`]. So a list gives
//!   its writer no new power, and makes no other manager's decision permanent.
//! - A log loses a removal only if the same log lists the id.
//! - Nothing is dropped until every manager has acknowledged the same lists. A manager that removes
//!   a list's writer then copies the list. If a manager writes a list while it is being removed on
//!   the other side of a partition, its remover never acknowledges that list.
//! - Dropping needs no record of its own. The next head's live root leaves the records out, and
//!   peers follow its listing.

mod nodes;
mod projects;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use types::{Hash, NetworkId, NodeId, ServiceId};

use super::{Replica, ReplicaEvent};
use crate::body::{Body, Kind, NetworkBody, Retirement, RetirementAck};
use crate::chain::is_chained;
use crate::hlc::Hlc;
use crate::level::Level;
use crate::log::Log;
use crate::record::{Draft, Record};
use crate::retired::{Retired, original};
use crate::state::{ClusterState, Node};
use crate::store::Store;

/// The progress of compaction. Each search reads whole logs, so the input of a search that found
/// nothing is stored to avoid repeating it.
#[derive(Default)]
pub(super) struct Compaction {
    nothing_to_list: Option<Progress>,
    nothing_to_drop: Option<Progress>,
    no_nodes_to_list: Option<nodes::SearchInput>,
    /// Whether the next write should drop the dead records.
    pub(super) is_due: bool,
    /// The records that the prepared write leaves out.
    pub(super) dropping: Vec<Record>,
}

/// The digest of the retirements, and the version of this node's log in steps of [`STEP`].
type Progress = (Option<Hash>, u64);

impl ClusterState {
    /// The members whose confirmation compaction waits for: managers that have not acknowledged the
    /// retirements and, once enough nodes are removed, members that have not seen those removals.
    pub fn compaction_waits_for(&self) -> Vec<NodeId> {
        let has_old_nodes = self.removed.len() >= TAIL + BATCH;
        let retired = self.retired.digest;
        let removed = has_old_nodes.then(|| self.removed_digest());
        let is_awaited = |node: &&Node| {
            (retired.is_some() && self.is_manager(node.id) && node.acknowledged != retired)
                || (removed.is_some()
                    && node.promise.as_ref().map(|promise| promise.removed) != removed)
        };
        self.nodes.values().filter(is_awaited).map(|node| node.id).collect()
    }
}

impl Replica {
    /// The next record that compaction needs from this node. It also decides whether the next write
    /// drops records.
    pub(super) fn compaction_due(&mut self, state: &ClusterState) -> Option<Draft> {
        self.compaction.is_due = false;
        let understands = state.level() <= Level::CURRENT
            && state
                .compatibility
                .unsupported
                .iter()
                .all(|unsupported| unsupported.networks.is_some());
        if !understands || state.forked.contains_key(&self.node) {
            return None;
        }
        let log = self.store.log(self.node)?;
        let digest = state.retired.digest;
        let progress = Some((digest, log.head()?.version / STEP));
        let is_manager = state.is_manager(self.node);
        if is_manager {
            if let Some(digest) = digest.filter(|digest| acknowledged(log) != Some(*digest)) {
                return Some(RetirementAck { digest }.draft());
            }
            if self.compaction.nothing_to_list != progress {
                let removals = old_removals(&self.store, log, state);
                match removals.or_else(|| projects::old_empty_records(&self.store, log, state)) {
                    Some(list) => return Some(list.draft()),
                    None => self.compaction.nothing_to_list = progress,
                }
            }
        }
        if digest.is_some() && self.compaction.nothing_to_drop != progress && self.is_agreed(state)
        {
            // Dropping makes every peer fetch a listing of the whole log, so the threshold grows
            // with the log.
            let worthwhile = BATCH.max(log.size().records / 8);
            self.compaction.is_due = self.dead_records(state).len() >= worthwhile;
            if !self.compaction.is_due {
                self.compaction.nothing_to_drop = progress;
            }
        }
        // Add no retirement to a write that drops records, so that recovery after a crash computes
        // the same set of dead records.
        let may_list = is_manager && !self.compaction.is_due;
        may_list.then(|| self.old_nodes(state)).flatten().map(|list| list.draft())
    }

    /// Deletes the dead records that this node's head leaves out, if the process was killed before
    /// the disk had deleted them. The node would otherwise take its disk for a backup, and write
    /// nothing until a peer responds.
    pub(super) fn finish_interrupted_drop(&mut self) {
        let Some(log) = self.store.log(self.node).filter(|log| !log.is_complete()) else { return };
        let mut dropped = self.dead_records(&self.state);
        let mut live = log.live_set().clone();
        dropped.iter().for_each(|record| live.put(record.record_key(), None));
        if log.head().is_none_or(|head| head.live_root() != live.root()) {
            return;
        }
        dropped.iter().for_each(|record| self.store.forget(record));
        dropped.extend(self.store.prove(self.node).1);
        self.delete_from_disk(dropped);
    }

    /// Applies `retired` to the store, and deletes the dropped records from the disk.
    pub(super) fn follow_retired(&mut self, retired: Arc<Retired>) {
        if *self.store.retired() != retired {
            let dropped = self.store.retire(retired, self.node);
            self.delete_from_disk(dropped);
        }
    }

    fn delete_from_disk(&mut self, dropped: Vec<Record>) {
        let forgotten = self.forgotten(dropped);
        if !forgotten.is_empty() {
            self.events.push_back(ReplicaEvent::Forget(forgotten));
        }
        self.state_changed();
    }

    /// The records that a write of `drafts` leaves out of this node's log.
    pub(super) fn records_to_drop(&mut self, drafts: &[Draft]) -> Vec<Record> {
        // Drop nothing in a write with a chained record, because its draft refers to the current
        // hash chain.
        let decides = |draft: &Draft| Kind::CHAIN.iter().any(|kind| *kind as u16 == draft.kind);
        if !self.compaction.is_due || drafts.is_empty() || drafts.iter().any(decides) {
            return Vec::new();
        }
        let state = self.state();
        if self.asking.is_some() || !self.is_agreed(&state) {
            return Vec::new();
        }
        let rewritten: BTreeSet<_> =
            drafts.iter().map(|draft| (draft.kind, &draft.key[..])).collect();
        let mut dead = self.dead_records(&state);
        dead.retain(|record| !rewritten.contains(&(record.kind, record.key())));
        dead
    }

    /// Whether every manager has acknowledged the retirements and ring bases that this node has, if
    /// there are any.
    fn is_agreed(&self, state: &ClusterState) -> bool {
        let digest = state.retired.digest;
        let acknowledges = |log: &Log| digest.is_none() || acknowledged(log) == digest;
        let mut managers = state.managers().peekable();
        managers.peek().is_some()
            && managers.all(|manager| self.store.log(manager.id).is_some_and(acknowledges))
    }

    /// The dead records of this node's log that it may drop.
    fn dead_records(&self, state: &ClusterState) -> Vec<Record> {
        let Some(log) = self.store.log(self.node) else { return Vec::new() };
        let listed = listed_in(log);
        let is_unlisted_removal = |record: &Record| {
            let record = unwrapped(record);
            let kinds = [Kind::Removal, Kind::NetworkRemoval, Kind::ServiceRemoval];
            kinds.iter().any(|kind| *kind as u16 == record.kind)
                && !id_of(&record).is_some_and(|id| listed.contains(&(record.kind, id)))
        };
        // Keep the part of the hash chain that demotions depend on. A demotion without a manifest
        // needs its writer's chain without gaps up to that record. A demoted node keeps its whole
        // chain, because the demotion refers to it.
        let demotions =
            log.of_kind(Kind::Demotion).filter(|record| !self.store.has_manifests(record));
        let chain_needed_up_to = if state.is_manager(self.node) {
            demotions.map(Record::at).max().unwrap_or_default()
        } else {
            (u64::MAX, u64::MAX)
        };
        let in_use = |network: &NetworkId| state.networks.contains_key(network);
        let may_drop = |record: &&Record| {
            state.retired.is_dead_except(record, &in_use)
                && !is_unlisted_removal(record)
                && !(is_chained(record) && record.at() <= chain_needed_up_to)
                && log.get(&record.record_key()) == Some(record)
        };
        log.live().filter(may_drop).cloned().collect()
    }
}

/// The digest that a manager has acknowledged, provided that all its earlier records are stored
/// too.
fn acknowledged(log: &Log) -> Option<Hash> {
    let record = log.of_kind(Kind::RetirementAck).find(|record| record.at() <= log.complete())?;
    Some(RetirementAck::read(record)?.digest)
}

/// The next list of networks and services whose removals are in `log`. `None` unless enough of
/// those removals are old to make a batch.
fn old_removals(store: &Store, log: &Log, state: &ClusterState) -> Option<Retirement> {
    let of_kind = |kind: Kind| -> BTreeMap<Id, Hlc> {
        let records = with_copies(log, kind).filter(|record| !record.tombstone);
        records.filter_map(|record| Some((id_of(&record)?, record.hlc))).collect()
    };
    let networks = of_kind(Kind::NetworkRemoval);
    let services = of_kind(Kind::ServiceRemoval);
    if networks.len().max(services.len()) < TAIL + BATCH {
        return None;
    }
    let listed = listed_in(log);
    let old = |kind: Kind, mut removals: BTreeMap<Id, Hlc>| {
        removals.retain(|id, _| !listed.contains(&(kind as u16, *id)));
        beyond_tail(removals)
    };
    let services = old(Kind::ServiceRemoval, services).into_iter().map(ServiceId::from_bytes);
    let services = services.filter(|id| !state.services.contains_key(id));

    let bodies = store.managers().filter_map(|manager| store.log(manager));
    let bodies = bodies.flat_map(|log| with_copies(log, Kind::Network));
    let vni_of = |record: Record| {
        Some((NetworkBody::id_of(record.value()), NetworkBody::read(&record)?.vni))
    };
    let vnis: BTreeMap<_, _> = bodies.filter_map(vni_of).collect();
    let joined: BTreeSet<_> = state.nodes.values().flat_map(|node| &node.participations).collect();
    let networks = old(Kind::NetworkRemoval, networks).into_iter().map(NetworkId::from_bytes);
    let networks = networks.filter(|id| {
        let is_vni_known = vnis.contains_key(id) || state.retired.networks.contains(id);
        is_vni_known && !state.networks.contains_key(id) && !joined.contains(id)
    });

    let networks: BTreeSet<_> = batch(networks);
    let vnis = networks.iter().filter_map(|id| vnis.get(id)).copied().collect();
    let list = Retirement { networks, vnis, services: batch(services), ..Retirement::default() };
    (list != Retirement::default()).then_some(list)
}

/// The ids that `log` lists, each with the kind of its removal.
fn listed_in(log: &Log) -> BTreeSet<(u16, Id)> {
    let mut listed = BTreeSet::new();
    for record in log.of_kind(Kind::Retirement) {
        let Some(list) = Retirement::read(record).filter(|list| list.matches_key(record)) else {
            continue;
        };
        listed.extend(list.networks.iter().map(|id| (Kind::NetworkRemoval as u16, *id.as_bytes())));
        listed.extend(list.services.iter().map(|id| (Kind::ServiceRemoval as u16, *id.as_bytes())));
        let nodes = list.nodes.values().flatten();
        listed.extend(nodes.map(|id| (Kind::Removal as u16, *id.as_bytes())));
    }
    listed
}

/// The removed ids except the [`TAIL`] most recent, oldest first.
fn beyond_tail<T: Ord>(removed_at: BTreeMap<T, Hlc>) -> Vec<T> {
    let mut removals: Vec<_> = removed_at.into_iter().map(|(id, at)| (at, id)).collect();
    removals.sort_unstable();
    removals.truncate(removals.len().saturating_sub(TAIL));
    removals.into_iter().map(|(_, id)| id).collect()
}

/// As many `ids` as fit into a retirement, or none if there are fewer than [`BATCH`].
fn batch<T: Ord>(ids: impl Iterator<Item = T>) -> BTreeSet<T> {
    let ids: BTreeSet<_> = ids.take(Retirement::MAX).collect();
    if ids.len() < BATCH { BTreeSet::new() } else { ids }
}

/// The records of one kind in `log`, and those that it keeps for removed managers.
fn with_copies(log: &Log, kind: Kind) -> impl Iterator<Item = Record> {
    let copies = log.of_kind(Kind::Preserved).filter_map(original);
    log.of_kind(kind).cloned().chain(copies.filter(move |copy| copy.kind == kind as u16))
}

fn unwrapped(record: &Record) -> Record {
    let copy = Some(record).filter(|record| record.kind == Kind::Preserved as u16);
    copy.and_then(original).unwrap_or_else(|| record.clone())
}

fn id_of(record: &Record) -> Option<Id> {
    record.key().try_into().ok()
}

/// The bytes of a network's, service's or node's id.
type Id = [u8; 16];

/// The number of recent removals of each type that are not retired, so that their names and authors
/// stay available.
const TAIL: usize = 64;
/// The minimum number of ids in a retirement, and of records that one write drops.
const BATCH: usize = 64;
/// A search is repeated after this node has written this many records.
const STEP: u64 = 16;
