//! The in-memory store of all nodes' records.
//!
//! A record is accepted if it is well formed, its origin was admitted and its signature is valid.
//! Nothing else is checked, so the result never depends on arrival order. A node is *admitted* by
//! the genesis, by the recovery key, or by a manager that was itself admitted, even if it was
//! removed since. A node leaves that set only when it is [retired](Retired). [`view`](crate::view)
//! decides whether a record is valid and what it means.
//!
//! Two bounds apply, and peers converge under both. A log is limited by the quota in
//! [`size`](crate::size). Of a removed node, only the records that outlive it are kept: its
//! membership decisions and range grants, its cluster-scope records if it was a manager, and its
//! name. Nothing is kept of a node whose admission is not valid.

mod changes;
mod logs;
mod retirement;
mod waiting;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use imbl::OrdMap;
use types::{ClusterId, Hash, NodeId, Size};

use self::logs::Logs;
use self::waiting::UnadmittedRecords;
use crate::body::{Admission, Body, Genesis, Kind, RingId, Role, SignedRangeGrant};
use crate::chain::Chain;
use crate::fork::Fork;
use crate::genesis::{self, GenesisError};
use crate::keys::PublicKey;
use crate::log::{Log, MAX_STRAY, Placement};
use crate::record::Record;
use crate::retired::Retired;
use crate::shared::Shared;
use crate::size::tolerated;
use crate::state::RejectedRecord;

/// The records held, by origin. Pure; equal for equal records, whatever their order of arrival.
/// Cloning takes constant time, and clones share what neither has changed.
#[derive(Clone, Debug)]
pub struct Store {
    cluster: ClusterId,
    genesis: Genesis,
    admitted: OrdMap<NodeId, AdmittedNode>,
    logs: Logs,
    waiting: UnadmittedRecords,
    rejected: Shared<BTreeSet<RejectedRecord>>,
    /// This node's id, set while only local writes may extend its log.
    guarded: Option<NodeId>,
    /// The highest record of the guarded log that a peer sent and that was not inserted.
    foreign: Option<Record>,
    forks: Shared<BTreeMap<NodeId, Fork>>,
    /// The removed nodes, according to the view.
    closed: Shared<BTreeSet<NodeId>>,
    /// Nodes whose admission is invalid. None of their records is stored, because a removed
    /// manager's key can sign any number of admissions.
    non_members: Shared<BTreeSet<NodeId>>,
    /// The retired objects, according to the view.
    retired: Arc<Retired>,
    /// Disables the quota while records from this node's own disk or writes are inserted.
    unbounded: bool,
}

/// The result of [`Store::insert`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum InsertOutcome {
    /// The record is now current.
    New {
        /// The previous record at its key.
        superseded: Option<Record>,
        /// The records that waited for this admission, and were inserted with it.
        released: Vec<Record>,
    },
    /// A later record has the same key. This one is kept in memory until the log is complete past
    /// it, and does not affect the state.
    Stale,
    /// Already stored, or known to be dead.
    Known,
    /// Its origin's log is overfull.
    Overfull,
    /// Its origin is not admitted. It waits in a bounded queue for the admission.
    Waiting,
    /// The record is not stored, and is only reported in
    /// [`ClusterState::refused`](crate::ClusterState::refused).
    Refused(Rejection),
}

/// Why the store did not accept a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The signature is invalid for the origin's key.
    #[error("forged: the signature does not match its origin's key")]
    Forged,
    /// Its origin is not admitted, and too many such records wait already.
    #[error("its origin is not admitted, and the queue of such records is full")]
    WaitingFull,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct AdmittedNode {
    key: PublicKey,
    manager: bool,
}

impl Store {
    /// A store that holds the genesis record only.
    ///
    /// # Errors
    /// The record is not a valid genesis, or is not signed by the manager that it names.
    pub fn new(genesis: Record) -> Result<Self, GenesisError> {
        let (cluster, body) = genesis::verify(&genesis)?;
        let mut store = Self {
            cluster,
            admitted: OrdMap::new(),
            logs: Logs::default(),
            waiting: UnadmittedRecords::default(),
            rejected: Shared::default(),
            guarded: None,
            foreign: None,
            forks: Shared::default(),
            closed: Shared::default(),
            non_members: Shared::default(),
            retired: Arc::default(),
            unbounded: false,
            genesis: body,
        };
        let manager = store.genesis.manager;
        store.admitted.insert(manager.id(), AdmittedNode { key: manager, manager: true });
        store.logs.get_or_insert(manager.id(), Log::default).insert(genesis);
        Ok(store)
    }

    /// Builds a store from this node's own disk. `records` may be in any order, and no quota
    /// applies. Logs whose head proves them are marked complete.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn load(genesis: Record, records: Vec<Record>) -> Result<Self, GenesisError> {
        let mut store = Self::new(genesis)?;
        store.unbounded = true;
        let _ = store.insert_all(records);
        store.unbounded = false;
        let origins: Vec<_> = store.logs().map(|(origin, _)| origin).collect();
        for origin in origins {
            let _ = store.prove(origin);
        }
        Ok(store)
    }

    /// Whether the store holds the log of `node`.
    pub(crate) fn has_log_of(&self, node: NodeId) -> bool {
        self.log(node).is_some_and(|log| has_log_of(log.of_kind(Kind::NodeFacts), node))
    }

    /// The cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The first record's content.
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// Inserts, queues or refuses a record.
    pub fn insert(&mut self, record: Record) -> InsertOutcome {
        if self.is_obsolete(&record) {
            return InsertOutcome::Known;
        }
        self.take(record, Log::insert)
    }

    fn take(&mut self, record: Record, insert: fn(&mut Log, Record) -> Placement) -> InsertOutcome {
        if self.key_of(record.origin).is_none() {
            return if self.waiting.push(&record) {
                InsertOutcome::Waiting
            } else {
                self.refuse(&record, Rejection::WaitingFull)
            };
        }
        match self.place(&record, insert) {
            Ok(Placement::New(superseded)) => {
                let released = self.release(&record);
                InsertOutcome::New { superseded, released }
            }
            Ok(Placement::Stale) => InsertOutcome::Stale,
            Ok(Placement::Known) => InsertOutcome::Known,
            Ok(Placement::Overfull) => InsertOutcome::Overfull,
            Err(rejection) => self.refuse(&record, rejection),
        }
    }

    /// Inserts records, admissions first. Returns those that became current.
    #[must_use]
    pub fn insert_all(&mut self, records: Vec<Record>) -> Vec<Record> {
        let mut new = Vec::new();
        self.admissions_first(records, |store, record| {
            let _ = store.insert_into(record, &mut new);
            true
        });
        new
    }

    /// Like [`insert_all`](Self::insert_all), for one push. Stops at the first forged record,
    /// because it shows that the peer relays unverified records. Also returns whether a record was
    /// forged.
    #[must_use]
    pub(crate) fn insert_pushed(&mut self, records: Vec<Record>) -> (Vec<Record>, bool) {
        let mut new = Vec::new();
        let sound = self.admissions_first(records, |store, record| {
            store.insert_into(record, &mut new) != InsertOutcome::Refused(Rejection::Forged)
        });
        (new, !sound)
    }

    /// Like [`insert_all`](Self::insert_all), for a sender that may not be admitted. Neither queues
    /// records nor reports rejections, and stops at the first forged record.
    #[must_use]
    pub(crate) fn insert_unasked(&mut self, records: Vec<Record>) -> Vec<Record> {
        let mut new = Vec::new();
        self.admissions_first(records, |store, record| {
            let Some(key) = store.key_of(record.origin) else { return true };
            let is_held = store.log(record.origin).is_some_and(|log| log.holds(&record));
            let sound = is_held || record.verify(&key);
            if sound {
                let _ = store.insert_into(record, &mut new);
            }
            sound
        });
        new
    }

    /// Passes `records` to `take` until it returns `false`. Admissions come first, and each comes
    /// after the admission of the node that wrote it. Returns whether `take` always returned
    /// `true`.
    fn admissions_first(
        &mut self,
        records: Vec<Record>,
        mut take: impl FnMut(&mut Self, Record) -> bool,
    ) -> bool {
        let (mut admissions, others): (Vec<_>, Vec<_>) =
            records.into_iter().partition(|record| record.kind == Kind::Admission as u16);
        loop {
            let (ready, waiting): (Vec<_>, Vec<_>) =
                admissions.into_iter().partition(|record| self.key_of(record.origin).is_some());
            admissions = waiting;
            if ready.is_empty() {
                break;
            }
            if !ready.into_iter().all(|record| take(self, record)) {
                return false;
            }
        }
        admissions.into_iter().chain(others).all(|record| take(self, record))
    }

    /// The key of an admitted node, even a removed one, or the recovery key.
    pub fn key_of(&self, node: NodeId) -> Option<PublicKey> {
        let recovery = Some(self.genesis.recovery).filter(|key| key.id() == node);
        self.admitted.get(&node).map(|admitted| admitted.key).or(recovery)
    }

    /// Every admitted node, including removed ones.
    pub fn admitted(&self) -> impl Iterator<Item = NodeId> {
        self.admitted.keys().copied()
    }

    /// A node's log, if any record of it is held.
    pub fn log(&self, origin: NodeId) -> Option<&Log> {
        self.logs.get(&origin)
    }

    /// Every log, in order of its origin.
    pub fn logs(&self) -> impl Iterator<Item = (NodeId, &Log)> {
        self.logs.iter()
    }

    /// The quota of an admitted node.
    pub fn share(&self, node: NodeId) -> Size {
        if self.was_manager(node) { Role::Manager.share() } else { Role::Worker.share() }
    }

    /// Whether a node was ever admitted as a manager.
    pub(crate) fn was_manager(&self, node: NodeId) -> bool {
        self.admitted.get(&node).is_some_and(|admitted| admitted.manager)
    }

    /// Whether a node's log has reached the limit at which no more of its records are accepted.
    pub fn is_overfull(&self, node: NodeId) -> bool {
        self.log(node).is_some_and(|log| self.exceeds_quota(node, log))
    }

    fn exceeds_quota(&self, origin: NodeId, log: &Log) -> bool {
        // A worker's quota is the smaller one, so most logs need no look-up of the role.
        let exceeds = |share| log.size().reaches(tolerated(share));
        exceeds(Role::Worker.share()) && exceeds(self.share(origin))
    }

    /// Whether a node's log is closed, so that only the records that outlive its removal are
    /// stored.
    pub(crate) fn is_closed(&self, node: NodeId) -> bool {
        self.closed.contains(&node)
    }

    /// Closes the logs of the `removed` nodes, and drops those of `non_members`, whose admissions
    /// are invalid. Reopens the logs of nodes that are no longer removed. Returns the dropped
    /// records.
    pub(crate) fn close(
        &mut self,
        removed: BTreeSet<NodeId>,
        non_members: BTreeSet<NodeId>,
    ) -> Vec<Record> {
        let before = std::mem::replace(&mut self.closed, Shared::new(removed));
        let mut dropped = Vec::new();
        for node in before.symmetric_difference(&self.closed) {
            let Some(log) = self.logs.get_mut(node) else { continue };
            if before.contains(node) {
                log.reopen();
            } else {
                dropped.extend(log.close(|record| outlives(&self.admitted, &self.retired, record)));
            }
        }
        self.non_members = Shared::new(non_members);
        for node in &self.non_members {
            dropped
                .extend(self.logs.get_mut(node).into_iter().flat_map(|log| log.close(|_| false)));
        }
        // Remove empty logs, because a node that joins later does not have them and the digests
        // must match.
        let empty = self.logs().filter(|(_, log)| log.head().is_none());
        for origin in empty.map(|(origin, _)| origin).collect::<Vec<_>>() {
            self.logs.remove(&origin);
        }
        dropped
    }

    /// Whether the recovery key has made a node a manager.
    pub(crate) fn is_recovered(&self, node: NodeId) -> bool {
        let log = self.log(self.genesis.recovery.id()).into_iter();
        let mut admissions = log.flat_map(|log| log.of_kind(Kind::Admission));
        admissions.any(|record| {
            admission_in(record).is_some_and(|a| a.key.id() == node && a.role == Role::Manager)
        })
    }

    /// The tips of a node's hash chain whose predecessors are all stored. A removal of the node
    /// names these.
    pub fn authority_tips(&self, node: NodeId) -> Vec<Hash> {
        self.log(node).map(|log| Chain::of(log).tips()).unwrap_or_default()
    }

    /// Hash of a node's last authority record: what its next one names as `previous`.
    pub fn authority_tip(&self, node: NodeId) -> Option<Hash> {
        self.log(node)?.authority_tip()
    }

    /// Allows only [`insert_own`](Self::insert_own) to add to the log of `own`, except for strays.
    /// `None` lifts the restriction.
    pub(crate) fn guard(&mut self, own: Option<NodeId>) {
        self.guarded = own;
        self.foreign = None;
    }

    /// Whether only the node itself may add to this log.
    pub(crate) fn is_guarded(&self, origin: NodeId) -> bool {
        self.guarded == Some(origin)
    }

    /// The highest received record above the head of the guarded log. It shows that another machine
    /// has the same key, or that this one's memory was rolled back.
    pub(crate) fn foreign(&self) -> Option<&Record> {
        let log = self.log(self.guarded?);
        let head = log.and_then(Log::head).map_or((0, 0), Record::at);
        self.foreign.as_ref().filter(|foreign| foreign.at() > head)
    }

    /// Adds to the guarded log, with a head that covers its strays.
    #[must_use]
    pub(crate) fn insert_own(&mut self, own: NodeId, records: Vec<Record>) -> Vec<Record> {
        let guarded = self.guarded.take();
        self.unbounded = true;
        if let Some(log) = self.logs.get_mut(&own) {
            log.absorb();
        }
        // Records that peers have returned may lie below the complete head, and need
        // `insert_listed`.
        let complete = self.log(own).map_or((0, 0), Log::complete);
        let (mut inserted, new): (Vec<_>, Vec<_>) =
            records.into_iter().partition(|record| record.at() <= complete);
        inserted.retain(|record| {
            matches!(self.insert_listed(record.clone()), InsertOutcome::New { .. })
        });
        inserted.extend(self.insert_all(new));
        self.unbounded = false;
        self.guarded = guarded;
        inserted
    }

    /// A copy that also holds `records`, unverified. It is only for deriving a local state.
    pub(crate) fn with_unsigned(&self, records: impl Iterator<Item = Record>) -> Self {
        let mut copy = self.clone();
        for record in records {
            copy.logs.get_or_insert(record.origin, Log::default).insert(record);
        }
        copy
    }

    /// The proof at the highest position, for each node whose log was seen to fork.
    pub fn forks(&self) -> impl Iterator<Item = &Fork> {
        self.forks.values()
    }

    /// Marks a log complete up to `head`, a stored record whose live root matches. Returns the
    /// dropped records: those superseded at or below it, and tombstones that became holes.
    pub fn mark_complete(&mut self, head: &Record) -> Vec<Record> {
        let log = self.logs.get_mut(&head.origin);
        log.map(|log| log.mark_complete(head)).unwrap_or_default()
    }

    /// Marks a log complete if its head's live root matches the stored records. Returns whether the
    /// log is complete, and the dropped records, including any that exceeded the retention limit.
    pub fn prove(&mut self, origin: NodeId) -> (bool, Vec<Record>) {
        if self.log(origin).is_some_and(Log::is_complete) {
            return (true, Vec::new());
        }
        let Some(log) = self.logs.get_mut(&origin) else { return (false, Vec::new()) };
        match log.head().cloned() {
            Some(head) if !self.closed.contains(&origin) && log.head_proves() => {
                (true, log.mark_complete(&head))
            }
            _ => (false, log.shed()),
        }
    }

    /// Inserts a record from a listing that its head has proved.
    pub(crate) fn insert_listed(&mut self, record: Record) -> InsertOutcome {
        if let Some(log) = self.logs.get_mut(&record.origin) {
            log.readmit(&record);
        }
        self.take(record, Log::insert_listed)
    }

    /// Removes a record that a complete head does not cover. An authority record becomes a stray;
    /// any other is dropped.
    pub(crate) fn discard(&mut self, record: &Record) {
        if let Some(log) = self.logs.get_mut(&record.origin) {
            log.discard(record);
        }
    }

    /// The records that wait for their origin's admission.
    pub fn waiting(&self) -> impl Iterator<Item = &Record> {
        self.waiting.iter()
    }

    /// The first records that this store refused, up to a limit.
    pub fn rejected(&self) -> impl Iterator<Item = &RejectedRecord> {
        self.rejected.iter()
    }

    fn insert_into(&mut self, record: Record, new: &mut Vec<Record>) -> InsertOutcome {
        let inserted = self.insert(record.clone());
        if let InsertOutcome::New { released, .. } = &inserted {
            new.push(record);
            new.extend(released.iter().cloned());
        }
        inserted
    }

    /// Checks a record of an admitted origin, and puts it in its log.
    fn place(
        &mut self,
        record: &Record,
        insert: fn(&mut Log, Record) -> Placement,
    ) -> Result<Placement, Rejection> {
        if self.log(record.origin).is_some_and(|log| log.holds(record)) {
            return Ok(Placement::Known);
        }
        let closed = self.is_closed(record.origin);
        let is_needed = || !closed || outlives(&self.admitted, &self.retired, record);
        if self.non_members.contains(&record.origin) || !is_needed() {
            return Ok(Placement::Known);
        }
        if !self.unbounded && self.is_overfull(record.origin) {
            return Ok(Placement::Overfull);
        }
        if !self.key_of(record.origin).is_some_and(|key| record.verify(&key)) {
            return Err(Rejection::Forged);
        }
        self.note_fork(record);
        let fresh = || if closed { Log::closed() } else { Log::default() };
        let log = self.logs.get_or_insert(record.origin, fresh);
        if self.guarded == Some(record.origin) && record.at() > log.complete() {
            if self.foreign.as_ref().is_none_or(|foreign| foreign.at() < record.at()) {
                self.foreign = Some(record.clone());
            }
            return Ok(Placement::Known);
        }
        Ok(insert(log, record.clone()))
    }

    /// Records a fork if this verified record has the same position as another.
    fn note_fork(&mut self, record: &Record) {
        let origin = record.origin;
        let held = self.log(origin).and_then(|log| log.rival(record));
        let forks = held
            .into_iter()
            .chain(&self.foreign)
            .find_map(|held| Fork::from_conflict(held, record));
        let Some(fork) = forks.filter(Fork::fits) else { return };
        if self.forks.get(&origin).is_none_or(|known| known.at() < fork.at()) {
            self.forks.insert(origin, fork);
        }
    }

    fn refuse(&mut self, record: &Record, rejection: Rejection) -> InsertOutcome {
        if self.rejected.len() < MAX_REJECTED {
            self.rejected.insert(RejectedRecord::new(record, rejection.to_string()));
        }
        InsertOutcome::Refused(rejection)
    }

    /// Inserts the records that waited for `admission`, and transitively for the admissions among
    /// them.
    fn release(&mut self, admission: &Record) -> Vec<Record> {
        let mut released = Vec::new();
        let mut queue = VecDeque::from([admission.clone()]);
        while let Some(record) = queue.pop_front() {
            let Some((node, was_manager)) = self.admit(&record) else { continue };
            if was_manager {
                // The node's admissions that were stored before its promotion take effect now.
                let log = self.logs.get(&node).into_iter();
                queue.extend(log.flat_map(|log| log.of_kind(Kind::Admission)).cloned());
            }
            for waiting in self.waiting.take(node) {
                match self.place(&waiting, Log::insert) {
                    Ok(Placement::New(_)) => {
                        queue.push_back(waiting.clone());
                        released.push(waiting);
                    }
                    Ok(_) => {}
                    Err(rejection) => drop(self.refuse(&waiting, rejection)),
                }
            }
        }
        released
    }

    /// Applies a manager's admission. If it adds or promotes a node, returns the node and whether
    /// it is now a manager.
    fn admit(&mut self, record: &Record) -> Option<(NodeId, bool)> {
        let admission = admission_in(record)?;
        let node = admission.key.id();
        let recovery = self.genesis.recovery.id();
        let by_manager = self.admitted.get(&record.origin).is_some_and(|origin| origin.manager);
        if node == recovery || !(by_manager || record.origin == recovery) {
            return None;
        }
        let manager = admission.role == Role::Manager;
        if !manager && self.retired.nodes.contains(&node) {
            return None;
        }
        match self.admitted.get_mut(&node) {
            Some(admitted) if admitted.manager || !manager => return None,
            // The role sets the quota and so affects the digest. The cached digest needs no reset
            // here, because storing `record` has just invalidated it.
            Some(admitted) => admitted.manager = true,
            None => {
                self.admitted.insert(node, AdmittedNode { key: admission.key, manager });
            }
        }
        Some((node, manager))
    }
}

/// Whether a record is needed once its origin was removed.
fn outlives(admitted: &OrdMap<NodeId, AdmittedNode>, retired: &Retired, record: &Record) -> bool {
    if retired.is_dead_in_closed_log(record) {
        return false;
    }
    let manager = admitted.get(&record.origin).is_some_and(|admitted| admitted.manager);
    match Kind::from_u16(record.kind) {
        Some(Kind::Genesis | Kind::Admission | Kind::Removal | Kind::Demotion) => {
            record.bytes().len() <= MAX_STRAY
        }
        Some(Kind::RangeGrant) => {
            // Only managers own subnets. A build at level 6 drops a worker's grant of a later
            // pool as malformed, and the digests of both must match.
            let may_hold = |signed: &SignedRangeGrant| {
                manager || !matches!(signed.grant.ring, RingId::LaterPool(_))
            };
            record.bytes().len() <= MAX_STRAY
                && SignedRangeGrant::read(record)
                    .is_some_and(|signed| signed.key() == record.key() && may_hold(signed))
        }
        Some(Kind::NodeFacts) => record.key().is_empty(),
        // Unknown kinds stay too. A newer build keeps them, and the digests of both must match.
        _ => manager && record.is_cluster_scope(),
    }
}

/// The admission in a record, if it is one and well formed.
pub(crate) fn admission_in(record: &Record) -> Option<&Admission> {
    Admission::read(record).filter(|admission| admission.key() == record.key()).map(|a| &**a)
}

/// Whether `records` include the log of `node`. Every node writes its facts first, so that record
/// stands for the log.
pub(crate) fn has_log_of<'a>(records: impl IntoIterator<Item = &'a Record>, node: NodeId) -> bool {
    records.into_iter().any(|record| record.origin == node && record.kind == Kind::NodeFacts as u16)
}

const MAX_REJECTED: usize = 100;
