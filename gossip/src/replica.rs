//! A node's sans-I/O core: the store and view, the node's own log, SWIM and anti-entropy.
//!
//! The driver makes one mutation (a `handle_*`, [`commit`](Replica::commit) …), then drains
//! [`poll_transmit`](Replica::poll_transmit) and [`poll_event`](Replica::poll_event), then waits
//! until [`poll_timeout`](Replica::poll_timeout). The driver authenticates peers: `from` is always
//! the node whose key was verified.
//!
//! Writing takes two steps, because a record leaves its node only after it is on disk:
//!
//! ```text
//!  prepare(drafts) ──▶ signed records ──▶ disk ──▶ commit(records) ──▶ visible here, pushed to peers
//! ```

mod compaction;
mod comparing;
mod history;
mod inbox;
mod levels;
mod loaded;
mod manifest;
mod own;
mod peers;
mod provisional;
mod removal_proof;
mod rivals;
mod writing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use imbl::OrdMap;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use types::NodeId;

use self::compaction::Compaction;
use self::comparing::Sweep;
use self::history::ReturnedRecords;
use self::inbox::Inbox;
pub use self::loaded::Loaded;
use self::own::OwnLogQuery;
pub use self::own::{EmptyLog, OwnLog};
use self::peers::PeerNotes;
pub use self::provisional::ProvisionalRecords;
use self::rivals::RivalHistory;
pub use self::writing::{PrepareError, RecoverError};
use crate::body::Kind;
use crate::chain::{affects_membership, is_chained};
use crate::genesis::GenesisError;
use crate::hlc::Hlc;
use crate::keys::NodeKey;
use crate::members::Member;
use crate::record::{Record, RecordKey};
use crate::state::ClusterState;
use crate::store::Store;
use crate::swim::Swim;
use crate::sync::message::DigestDatagram;
use crate::sync::push::{FANOUT, Partners};
use crate::sync::rounds::{self, Rounds, SyncTimes};
use crate::sync::session::Step;
use crate::sync::{SyncReply, SyncRequest, answer, message};
use crate::trust::AdmissionChain;
use crate::view;

/// One node's copy of the cluster's records, and the protocols that keep it current.
pub struct Replica {
    key: NodeKey,
    node: NodeId,
    store: Store,
    hlc: Hlc,
    /// The versions that were prepared and not yet committed.
    prepared: Option<(u64, u64)>,
    /// Set while this node checks with peers that its disk holds all of its own log.
    asking: Option<OwnLogQuery>,
    /// The next write opens a higher epoch.
    raise: bool,
    returned: ReturnedRecords,
    rival_history: RivalHistory,
    compaction: Compaction,
    state: Arc<ClusterState>,
    derived: view::ViewCache,
    state_is_stale: bool,
    state_event: bool,
    swim: Swim,
    inbox: Inbox,
    rounds: Rounds,
    sweep: Sweep,
    partners: Partners,
    peers: OrdMap<NodeId, Member>,
    notes: PeerNotes,
    rng: StdRng,
    transmits: VecDeque<Transmit>,
    events: VecDeque<ReplicaEvent>,
}

/// What a replica starts from, beside its records.
pub struct ReplicaConfig {
    /// The node's key.
    pub key: NodeKey,
    /// Its admission chain: the genesis record, and the admissions down to this node.
    pub admission_chain: AdmissionChain,
    /// Whether the disk may have been restored or cloned. True after a host boot, and before the
    /// node's first record.
    pub booted: bool,
}

/// Why a replica cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// An admission chain without a record.
    #[error("the admission chain is empty")]
    EmptyAdmissionChain,
    /// The admission chain does not begin with a genesis.
    #[error("the admission chain has no valid genesis record")]
    Genesis(#[source] GenesisError),
}

/// A message to send to a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The recipient.
    pub to: NodeId,
    /// The message.
    pub what: Payload,
}

/// The content of a [`Transmit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// New records, one way; see [`encode_push`](crate::sync::encode_push). May be lost.
    Push(Vec<Record>),
    /// An anti-entropy request. The driver reports the reply or the failure.
    Request(SyncRequest),
    /// A SWIM packet or a digest, to be sent in one encrypted datagram. May be lost.
    Swim(Bytes),
}

/// An event for the driver. The driver must act on events in the order in which they are emitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaEvent {
    /// Store these under {origin, [`Record::record_key`]}, in place of what is there.
    Persist(Vec<Record>),
    /// Delete the dead records at these keys.
    Forget(Vec<(NodeId, RecordKey)>),
    /// [`Replica::state`] has changed.
    StateChanged,
    /// This member was added, removed or first heard from, or its state, addresses or level have
    /// changed.
    MemberChanged(NodeId),
    /// Only [`Member::equal`] of this member has changed. The data plane does not depend on it.
    Compared(NodeId),
}

impl Replica {
    /// A node with the `records` from its disk. `seed` is random; `unix_ms` the time of day in
    /// milliseconds.
    ///
    /// # Errors
    /// The admission chain does not start with a valid genesis.
    pub fn new(
        config: ReplicaConfig,
        records: Vec<Record>,
        now: Instant,
        unix_ms: u64,
        seed: u64,
    ) -> Result<Self, ReplicaError> {
        let genesis =
            config.admission_chain.0.first().cloned().ok_or(ReplicaError::EmptyAdmissionChain)?;
        let all = config.admission_chain.0.iter().cloned().chain(records).collect();
        let store = Store::load(genesis, all).map_err(ReplicaError::Genesis)?;
        Ok(Self::from_loaded(config, Loaded::new(store), now, unix_ms, seed))
    }

    /// As [`new`](Self::new), with a store that is loaded already and holds the node's admission
    /// chain.
    pub fn from_loaded(
        config: ReplicaConfig,
        loaded: Loaded,
        now: Instant,
        unix_ms: u64,
        seed: u64,
    ) -> Self {
        let ReplicaConfig { key, booted, .. } = config;
        let Loaded { store, derived, state, nodes, members: mut peers, running } = loaded;
        let newest = store.logs().filter_map(|(_, log)| log.head()).map(|head| head.hlc);
        let hlc = newest.fold(Hlc::default(), |hlc, seen| hlc.observe(seen, unix_ms));
        let mut rng = StdRng::seed_from_u64(seed);
        let node = key.id();
        peers.remove(&node);
        let mut swim = Swim::new(node, unix_ms, now, StdRng::from_rng(&mut rng));
        if let Some(generation) = running {
            swim.assume_alive(peers.keys().copied().collect(), generation);
        }
        let mut replica = Self {
            key,
            node,
            hlc,
            prepared: None,
            asking: None,
            raise: false,
            returned: ReturnedRecords::default(),
            rival_history: RivalHistory::default(),
            compaction: Compaction::default(),
            state,
            derived,
            state_is_stale: false,
            state_event: false,
            swim,
            inbox: Inbox::default(),
            rounds: Rounds::new(now),
            sweep: Sweep::new(node),
            partners: Partners::new(node, now, &mut rng),
            peers,
            notes: PeerNotes::default(),
            rng,
            transmits: VecDeque::new(),
            events: VecDeque::new(),
            store,
        };
        replica.finish_interrupted_drop();
        replica.begin_own(booted);
        replica.follow_retired(replica.state.retired.clone());
        replica.follow_members(now, &nodes.0, nodes.1.clone());
        replica
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The stored records.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The cluster state, derived again if the store has changed.
    pub fn state(&mut self) -> Arc<ClusterState> {
        if self.state_is_stale {
            self.state = Arc::new(view::derive_again(&self.store, &mut self.derived));
            self.state_is_stale = false;
            self.follow_facts();
        }
        self.state.clone()
    }

    /// For each peer, the latest time as of which this node has all of that peer's records.
    pub(crate) fn caught_up(&self) -> &SyncTimes {
        self.rounds.caught_up()
    }

    /// How many times the cluster wrongly declared this process down, so that it had to rejoin
    /// under a new identity.
    pub fn rejoins(&self) -> u64 {
        self.swim.rejoins()
    }

    /// The recent lag of [`handle_timeout`](Self::handle_timeout) calls, as a measure of host load.
    pub fn lateness(&self) -> Duration {
        self.swim.lateness()
    }

    /// The number of forged, incomplete or contradictory sync messages from each member.
    pub fn faults(&self) -> &BTreeMap<NodeId, u32> {
        self.rounds.faults()
    }

    /// Verifies a proof of this node's removal from the authenticated peer `by`. The proof is valid
    /// if, with `records` added, `by` is a member and this node is not. Otherwise the records are
    /// discarded.
    pub fn is_removed(
        &mut self,
        now: Instant,
        unix_ms: u64,
        by: NodeId,
        records: Vec<Record>,
    ) -> bool {
        let mut store = self.store.clone();
        let _ = store.insert_unasked(records.clone());
        let state = view::derive_again(&store, &mut self.derived);
        let proved = state.nodes.contains_key(&by) && !state.nodes.contains_key(&self.node);
        if proved {
            self.learn(now, unix_ms, AdmissionChain(records));
        }
        proved
    }

    /// Stores the records of a verified admission chain, so that its node is known before gossip
    /// delivers the admission. Ignores a record unless its origin is already admitted, or is
    /// admitted by these records.
    pub fn learn(&mut self, now: Instant, unix_ms: u64, admission_chain: AdmissionChain) {
        let inserted = self.store.insert_unasked(admission_chain.0.clone());
        self.defer_chain(admission_chain);
        self.take_new(now, unix_ms, None, inserted);
    }

    /// Responds to an anti-entropy request of an admitted node.
    #[must_use]
    pub fn handle_request(
        &mut self,
        now: Instant,
        from: NodeId,
        request: SyncRequest,
    ) -> SyncReply {
        if !self.hears(now, from) {
            return SyncReply::Unavailable;
        }
        self.clear_backoff(from);
        let mut reply = answer::answer(&self.store, from, &request);
        if let SyncReply::Summaries(logs) = &mut reply
            && self.hides_own_log()
        {
            logs.retain(|log| log.origin != self.node);
        }
        if let SyncRequest::Compare { digest } | SyncRequest::CompareBuckets { digest, .. } =
            request
        {
            let equal = reply == SyncReply::Equal;
            self.rounds.was_compared(from, digest, equal);
            self.note_compared(from);
            if !equal {
                self.sweep.differing = Some(from);
            }
        }
        reply
    }

    /// Handles the reply to a [`Payload::Request`].
    pub fn handle_reply(&mut self, now: Instant, unix_ms: u64, from: NodeId, reply: SyncReply) {
        if !self.hears(now, from) {
            return;
        }
        let compares = rounds::compares(&reply);
        let had_caught_up = !self.caught_up().is_empty();
        self.note_returned_in(&reply);
        let step = self.rounds.handle_reply(now, &mut self.store, from, reply);
        if compares {
            self.note_compared(from);
        }
        if !self.caught_up().is_empty() {
            self.swim.caught_up();
        }
        let Step { inserted, dropped, lost, next, own_answered, .. } = step;
        if had_caught_up && self.should_relay(&inserted) {
            self.push(now, Some(from), &inserted);
        }
        self.process_received(now, unix_ms, inserted, dropped);
        self.expire_equal();
        if let Some(to) = lost.first().map(|record| record.origin).filter(|to| self.is_peer(*to)) {
            // What does not fit into one message goes in a later round.
            self.transmits.push_back(Transmit { to, what: Payload::Push(message::fill(&lost).0) });
        }
        if own_answered {
            self.own_answered(now, from);
        }
        if let Some(request) = next {
            self.transmits.push_back(Transmit { to: from, what: Payload::Request(request) });
        }
    }

    /// A [`Payload::Request`] to `to` was not answered.
    pub fn handle_failed(&mut self, now: Instant, to: NodeId) {
        self.rounds.handle_failed(now, to);
        self.back_off(now, to);
    }

    /// Handles a decrypted SWIM packet or digest from `from`.
    pub fn handle_swim(&mut self, now: Instant, from: NodeId, packet: &[u8]) {
        if self.hears(now, from) {
            if let Some(digest) = DigestDatagram::decode(packet) {
                return self.handle_digest(from, digest);
            }
            self.swim.handle_data(now, from, packet);
            // Member states are updated at the next timeout, because many packets change nothing.
            self.send_swim();
        }
    }

    /// Fires the timers that are due at `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.inbox.next_timeout().is_some_and(|at| at <= now) {
            self.take_batch(now);
        }
        self.swim.handle_timeout(now);
        self.follow_swim();
        self.try_begin_writing(now);
        if self.rounds.next_timeout() <= now {
            self.start_round(now);
        }
    }

    /// Notes that `node` sent an authenticated message that no `handle_*` method receives.
    pub fn heard_from(&mut self, now: Instant, node: NodeId) {
        self.hears(now, node);
    }

    /// Sends `node` a SWIM announcement. It replies if it has this node's records.
    pub fn greet(&mut self, node: NodeId) {
        self.swim.greet(node);
        self.send_swim();
    }

    /// Sends `node` a short SWIM packet whose reply refreshes its NAT mapping for this host.
    pub fn keep_alive(&mut self, node: NodeId) {
        self.swim.keep_alive(node);
        self.send_swim();
    }

    /// Compares records with `node` now, or after the fetch in progress.
    pub fn sync_with(&mut self, now: Instant, node: NodeId) {
        if self.peers.contains_key(&node)
            && let Some(request) = self.rounds.start_with(now, &self.store, node)
        {
            self.send_first_request(node, request);
        }
    }

    /// The next thing to send.
    #[must_use]
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// The next thing to act on.
    #[must_use]
    pub fn poll_event(&mut self) -> Option<ReplicaEvent> {
        let event = self.events.pop_front();
        if event == Some(ReplicaEvent::StateChanged) {
            self.state_event = false;
        }
        event
    }

    /// When [`handle_timeout`](Self::handle_timeout) is next due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let periodic = self.swim.next_timeout().min(self.rounds.next_timeout());
        Some(self.inbox.next_timeout().map_or(periodic, |at| at.min(periodic)))
    }

    /// Whether to push the records that anti-entropy has fetched to other peers. A later push of
    /// the same records is ignored as a duplicate, so this node's neighbours might otherwise miss
    /// them. After a partition, relaying also spreads the other side's records at once.
    fn should_relay(&self, fetched: &[Record]) -> bool {
        // Do not relay membership decisions or records of this node's own log, because they must
        // arrive in order.
        let is_plain = |record: &Record| !affects_membership(record) && record.origin != self.node;
        self.is_large() && fetched.len() <= MAX_RELAYED && fetched.iter().all(is_plain)
    }

    /// Pushes newly inserted records to peers, and processes them.
    fn take_new(
        &mut self,
        now: Instant,
        unix_ms: u64,
        from: Option<NodeId>,
        inserted: Vec<Record>,
    ) {
        self.push(now, from, &inserted);
        self.process_received(now, unix_ms, inserted, Vec::new());
    }

    fn push(&mut self, now: Instant, from: Option<NodeId>, records: &[Record]) {
        if records.is_empty() {
            return;
        }
        self.refresh_partners(now);
        let mut left = records;
        while !left.is_empty() {
            let (part, _) = message::fill(left);
            if part.len() < records.len() && part.iter().any(is_chained) {
                // Split pushes can be reordered. A manager's removal that overtook the copies of
                // its records would briefly invalidate those records. Anti-entropy delivers them in
                // order instead.
                return;
            }
            left = &left[part.len()..];
            let drawn = self.partners.draw(from, &mut self.rng).unwrap_or_else(|| {
                let others = self.peers.keys().copied().filter(|node| Some(*node) != from);
                others.sample(&mut self.rng, FANOUT)
            });
            for to in drawn {
                self.transmits.push_back(Transmit { to, what: Payload::Push(part.clone()) });
            }
        }
    }

    /// Processes records from peers: advances the clock, proves their logs and persists them.
    fn process_received(
        &mut self,
        now: Instant,
        unix_ms: u64,
        inserted: Vec<Record>,
        mut dropped: Vec<Record>,
    ) {
        for record in &inserted {
            self.hlc = self.hlc.observe(record.hlc, unix_ms);
        }
        // This includes logs that were not requested, because an admission releases the records
        // that waited for it.
        let origins: BTreeSet<_> = inserted.iter().map(|record| record.origin).collect();
        for origin in origins {
            dropped.extend(self.store.prove(origin).1);
        }
        // Do not persist records that have already been dropped.
        let lasting: Vec<_> = inserted.iter().filter(|r| self.keeps(r)).cloned().collect();
        if !lasting.is_empty() {
            self.events.push_back(ReplicaEvent::Persist(lasting));
        }
        self.settle(now, &inserted, dropped);
    }

    /// Emits the events for a change of the store, and updates the membership.
    fn settle(&mut self, now: Instant, inserted: &[Record], dropped: Vec<Record>) {
        let has_lost_base = dropped.iter().any(|record| Kind::is_copied(record.kind));
        let forgotten = self.forgotten(dropped);
        if inserted.is_empty() && forgotten.is_empty() {
            return;
        }
        if !forgotten.is_empty() {
            self.events.push_back(ReplicaEvent::Forget(forgotten));
        }
        self.state_changed();
        if inserted.iter().any(affects_membership) || has_lost_base {
            let (members, removed, retired) = view::members(&self.store);
            self.follow_retired(retired);
            self.follow_members(now, &members, removed);
        }
    }

    /// Whether the store still needs this record, if only as the head of its log.
    fn keeps(&self, record: &Record) -> bool {
        let Some(log) = self.store.log(record.origin) else { return false };
        log.holds(record) || [log.head(), log.complete_head()].contains(&Some(record))
    }

    /// The keys of the `dropped` records at which the store now holds no record. If an earlier
    /// record became current instead, the disk keeps the dead one. The log then cannot be proved
    /// after a restart, and anti-entropy drops the record again.
    fn forgotten(&self, dropped: Vec<Record>) -> Vec<(NodeId, RecordKey)> {
        let places = dropped.into_iter().map(|record| (record.origin, record.record_key()));
        let empty = |(origin, key): &(NodeId, RecordKey)| {
            let Some(log) = self.store.log(*origin) else { return true };
            let heads = [log.head(), log.complete_head()].into_iter().flatten();
            log.get(key).is_none() && heads.map(Record::record_key).all(|head| head != *key)
        };
        places.filter(empty).collect()
    }

    fn state_changed(&mut self) {
        self.state_is_stale = true;
        self.expire_equal();
        if !self.state_event {
            self.state_event = true;
            self.events.push_back(ReplicaEvent::StateChanged);
        }
    }

    /// Adds new members as peers, and drops the nodes that are no longer members.
    fn follow_members(
        &mut self,
        now: Instant,
        members: &BTreeSet<NodeId>,
        mut removed: BTreeSet<NodeId>,
    ) {
        removed.remove(&self.node);
        self.set_peers(now, members);
        let known =
            |node: &NodeId| *node == self.node || members.contains(node) || removed.contains(node);
        let non_members = self.store.admitted().filter(|node| !known(node)).collect();
        let forgotten = self.store.close(removed, non_members);
        if !forgotten.is_empty() {
            let forgotten = self.forgotten(forgotten);
            self.events.push_back(ReplicaEvent::Forget(forgotten));
            self.state_changed();
        }
        self.try_begin_writing(now);
    }

    fn send_swim(&mut self) {
        while let Some((to, packet)) = self.swim.poll_transmit() {
            self.transmits.push_back(Transmit { to, what: Payload::Swim(packet) });
        }
    }
}

/// The maximum number of fetched records that are relayed. A larger reply means that this node is
/// catching up, and that its partners already have the records.
const MAX_RELAYED: usize = 256;
