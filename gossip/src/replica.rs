//! A node's sans-I/O core: the store and view, the node's own log, SWIM and anti-entropy.
//!
//! The driver makes one mutation (a `handle_*`, [`commit`](Replica::commit) …), then drains
//! [`poll_transmit`](Replica::poll_transmit) and [`poll_event`](Replica::poll_event), then waits until
//! [`poll_timeout`](Replica::poll_timeout). The driver authenticates peers: `from` is always the node whose key was verified.
//!
//! Writing takes two steps, because a record leaves its node only after it is on disk:
//!
//! ```text
//!  prepare(drafts) ──▶ signed records ──▶ disk ──▶ commit(records) ──▶ visible here, pushed to peers
//! ```

mod history;
mod levels;
mod own;
mod writing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::StdRng;
use words::NodeId;

use self::history::ReturnedRecords;
use self::own::OwnLogQuery;
pub use self::own::{EmptyLog, OwnLog};
pub use self::writing::{PrepareError, RecoverError};
use crate::chain::is_chained;
use crate::genesis::GenesisError;
use crate::hlc::Hlc;
use crate::keys::NodeKey;
use crate::level::Level;
use crate::members::{Member, MemberState, Members};
use crate::record::{Record, RecordKey};
use crate::state::ClusterState;
use crate::store::Store;
use crate::swim::Swim;
use crate::sync::push::Neighbours;
use crate::sync::rounds::{Candidates, Rounds, SyncTimes};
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
    /// While this node does not know whether its disk holds all of its own log.
    asking: Option<OwnLogQuery>,
    /// The next write opens a higher epoch.
    raise: bool,
    returned: ReturnedRecords,
    state: Arc<ClusterState>,
    derived: view::ViewCache,
    state_is_stale: bool,
    state_event: bool,
    swim: Swim,
    rounds: Rounds,
    neighbours: Neighbours,
    peers: BTreeMap<NodeId, Peer>,
    rng: StdRng,
    transmits: VecDeque<Transmit>,
    events: VecDeque<ReplicaEvent>,
}

/// What a replica starts from, beside its records.
pub struct ReplicaConfig {
    /// The node's key.
    pub key: NodeKey,
    /// Its admission chain: the genesis record, and the admissions down to this node.
    pub passport: AdmissionChain,
    /// Whether its disk may be another than the one it wrote last: after a host boot, or before its first record.
    pub booted: bool,
}

/// Why a replica cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// An admission chain without a record.
    #[error("the admission chain is empty")]
    NoPassport,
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
    /// A question. The driver hands in the answer, or that there was none.
    Request(SyncRequest),
    /// A SWIM packet, to be sealed in one datagram. May be lost.
    Swim(Bytes),
}

/// Something the driver has to act on, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaEvent {
    /// Store these under {origin, [`Record::record_key`]}, in place of what is there.
    Persist(Vec<Record>),
    /// Delete what is stored there: it is dead.
    Forget(Vec<(NodeId, RecordKey)>),
    /// [`Replica::state`] is another.
    StateChanged,
    /// [`Replica::members`] says something else of this node.
    MemberChanged(NodeId),
}

#[derive(Clone, Debug, Default)]
struct Peer {
    last_heard: Option<Instant>,
    address: Option<IpAddr>,
    others: Vec<IpAddr>,
    clock_ahead_ms: Option<i64>,
    /// The level that it offered, if that was refused.
    outdated: Option<Level>,
    /// Whether it has sent something that the first release cannot.
    is_past_first_release: bool,
}

impl Replica {
    /// A node with the `records` from its disk. `seed` is random; `unix_ms` the time of day in milliseconds.
    ///
    /// # Errors
    /// The admission chain does not begin a cluster.
    pub fn new(
        config: ReplicaConfig,
        records: Vec<Record>,
        now: Instant,
        unix_ms: u64,
        seed: u64,
    ) -> Result<Self, ReplicaError> {
        let ReplicaConfig { key, passport, booted } = config;
        let genesis = passport.0.first().cloned().ok_or(ReplicaError::NoPassport)?;
        let all = passport.0.into_iter().chain(records).collect();
        let store = Store::load(genesis, all).map_err(ReplicaError::Genesis)?;
        let newest = store.logs().filter_map(|(_, log)| log.head()).map(|head| head.hlc);
        let hlc = newest.fold(Hlc::default(), |hlc, seen| hlc.observe(seen, unix_ms));
        let mut rng = StdRng::seed_from_u64(seed);
        let node = key.id();
        let mut derived = view::ViewCache::default();
        let mut replica = Self {
            key,
            node,
            hlc,
            prepared: None,
            asking: None,
            raise: false,
            returned: ReturnedRecords::default(),
            state: Arc::new(view::derive_again(&store, &mut derived)),
            derived,
            state_is_stale: false,
            state_event: false,
            swim: Swim::new(node, unix_ms, now, StdRng::from_rng(&mut rng)),
            rounds: Rounds::new(now),
            neighbours: Neighbours::new(now, &mut rng),
            peers: BTreeMap::new(),
            rng,
            transmits: VecDeque::new(),
            events: VecDeque::new(),
            store,
        };
        replica.begin_own(booted);
        replica.follow_members(now);
        Ok(replica)
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The records held.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// What the records say.
    pub fn state(&mut self) -> Arc<ClusterState> {
        if self.state_is_stale {
            self.state = Arc::new(view::derive_again(&self.store, &mut self.derived));
            self.state_is_stale = false;
        }
        self.state.clone()
    }

    /// When each member was last asked whose knowledge this node then got, all of it.
    pub(crate) fn caught_up(&self) -> &SyncTimes {
        self.rounds.caught_up()
    }

    /// How this node sees the other members.
    pub fn members(&self) -> Arc<Members> {
        let digest = message::digest(&self.store);
        let member = |(node, state): (NodeId, MemberState)| {
            let peer = self.peers.get(&node).cloned().unwrap_or_default();
            let equal = self.rounds.equal(node, digest);
            let Peer { last_heard, address, others, clock_ahead_ms, outdated, .. } = peer;
            // Without an address, the data plane neither sends to a member nor accepts its frames.
            let address = address.filter(|_| outdated.is_none());
            (node, Member { state, last_heard, equal, address, others, clock_ahead_ms, outdated })
        };
        Arc::new(Members(self.swim.states().map(member).collect()))
    }

    /// How often the cluster wrongly declared this process down, so that it had to rejoin under a new identity.
    pub fn rejoins(&self) -> u64 {
        self.swim.rejoins()
    }

    /// How late [`handle_timeout`](Self::handle_timeout) was called lately: the host is that busy.
    pub fn lateness(&self) -> Duration {
        self.swim.lateness()
    }

    /// How often each member answered in synchronisation with something forged, incomplete or contradictory.
    pub fn faults(&self) -> &BTreeMap<NodeId, u32> {
        self.rounds.faults()
    }

    /// Takes records that an admitted node pushed.
    pub fn handle_push(&mut self, now: Instant, unix_ms: u64, from: NodeId, records: Vec<Record>) {
        if !self.hears(now, from) {
            return;
        }
        self.note_returned(&records);
        let rejected = self.store.rejected().count();
        let (inserted, forged) = self.store.insert_pushed(records);
        if forged {
            self.rounds.note_fault(now, from, "record with an invalid signature");
        }
        if self.store.rejected().count() != rejected {
            self.state_changed();
        }
        self.take_new(now, unix_ms, Some(from), inserted);
    }

    /// Judges what `by`, whose key is proved, shows to prove that this node is no member any more. It does if, with these
    /// records, `by` is a member and this node is none; else nothing is kept of them.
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

    /// Takes the records of a verified admission chain, so that its bearer is known before its admission arrives otherwise. Only
    /// what is signed by admitted nodes, or by those that these records admit, is looked at.
    pub fn learn(&mut self, now: Instant, unix_ms: u64, passport: AdmissionChain) {
        let inserted = self.store.insert_unasked(passport.0);
        self.take_new(now, unix_ms, None, inserted);
    }

    /// Answers a question of an admitted node.
    #[must_use]
    pub fn handle_request(
        &mut self,
        now: Instant,
        from: NodeId,
        request: SyncRequest,
    ) -> SyncReply {
        if !self.hears(now, from) || self.withholds_from(from) {
            return SyncReply::Unavailable;
        }
        let mut reply = answer::answer(&self.store, &request);
        if let SyncReply::Summaries(logs) = &mut reply
            && self.hides_own_log()
        {
            logs.retain(|log| log.origin != self.node);
        }
        if let SyncRequest::Compare { digest } = request {
            let equal = reply == SyncReply::Equal;
            let before = self.rounds.compared(from);
            self.rounds.was_compared(from, digest, equal);
            self.note_compared(from, before);
        }
        reply
    }

    /// Takes the answer to a [`Payload::Request`].
    pub fn handle_reply(&mut self, now: Instant, unix_ms: u64, from: NodeId, reply: SyncReply) {
        if !self.hears(now, from) {
            return;
        }
        let before = self.rounds.compared(from);
        self.note_returned_in(&reply);
        let step = self.rounds.handle_reply(now, &mut self.store, from, reply);
        self.note_compared(from, before);
        if !self.caught_up().is_empty() {
            self.swim.caught_up();
        }
        let Step { inserted, dropped, lost, next, own_answered, .. } = step;
        self.took(now, unix_ms, inserted, dropped);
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
    }

    /// Takes a SWIM packet that `from` sealed.
    pub fn handle_swim(&mut self, now: Instant, from: NodeId, packet: &[u8]) {
        if self.hears(now, from) {
            self.peers.entry(from).and_modify(|peer| peer.is_past_first_release = true);
            self.swim.handle_data(now, from, packet);
            // whom it says what of is looked at with the next timeout: many a packet says nothing new
            self.send_swim();
        }
    }

    /// Fires what is due at `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.swim.handle_timeout(now);
        self.after_swim();
        self.try_begin_writing(now);
        if now < self.rounds.next_timeout() {
            return;
        }
        let Candidates { alive, all } = self.candidates();
        let candidates =
            Candidates { alive: self.worth_asking(alive), all: self.worth_asking(all) };
        let round = self.rounds.handle_timeout(now, &self.store, &candidates, &mut self.rng);
        if let Some((to, request)) = round {
            self.transmits.push_back(Transmit { to, what: Payload::Request(request) });
        }
    }

    /// Something authentic came from `node` that is none of the above.
    pub fn heard_from(&mut self, now: Instant, node: NodeId) {
        self.hears(now, node);
    }

    /// `node` proved with its key that it is at `address`, and at `others` besides.
    pub fn verified_address(&mut self, node: NodeId, address: IpAddr, others: Vec<IpAddr>) {
        if let Some(peer) = self.peers.get_mut(&node)
            && (peer.address != Some(address) || peer.others != others)
        {
            (peer.address, peer.others) = (Some(address), others);
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
    }

    /// `node` said what its wall clock shows, which is so far ahead of ours. Nothing here depends on it.
    pub fn saw_clock(&mut self, node: NodeId, ahead_ms: i64) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.clock_ahead_ms = Some(ahead_ms);
        }
    }

    /// Whether `node` is another member.
    pub fn is_peer(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    /// Sends `node` a SWIM packet that it answers, if it knows this one.
    pub fn greet(&mut self, node: NodeId) {
        self.swim.greet(node);
        self.send_swim();
    }

    /// Compares with `node` now, or right after what is being fetched.
    pub fn sync_with(&mut self, now: Instant, node: NodeId) {
        if self.peers.contains_key(&node)
            && let Some(request) = self.rounds.start_with(now, &self.store, node)
        {
            self.transmits.push_back(Transmit { to: node, what: Payload::Request(request) });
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
        Some(self.swim.next_timeout().min(self.rounds.next_timeout()))
    }

    /// Notes that a member spoke; `false` if it is none, or outdated.
    fn hears(&mut self, now: Instant, node: NodeId) -> bool {
        let peer = self.peers.get_mut(&node).filter(|peer| peer.outdated.is_none());
        let Some(peer) = peer else { return false };
        peer.last_heard = Some(now);
        true
    }

    /// Passes on records that were inserted, and does what follows from them.
    fn take_new(
        &mut self,
        now: Instant,
        unix_ms: u64,
        from: Option<NodeId>,
        inserted: Vec<Record>,
    ) {
        self.push(now, from, &inserted);
        self.took(now, unix_ms, inserted, Vec::new());
    }

    fn push(&mut self, now: Instant, from: Option<NodeId>, records: &[Record]) {
        if records.is_empty() {
            return;
        }
        let Candidates { alive, all } = self.candidates();
        let pool = if alive.is_empty() { all } else { alive };
        let mut left = records;
        while !left.is_empty() {
            let (part, _) = message::fill(left);
            if part.len() < records.len() && part.iter().any(is_chained) {
                // Before the parts that keep what a manager had written its end would take that away for a moment. Rounds of
                // anti-entropy bring all in order.
                return;
            }
            left = &left[part.len()..];
            for to in self.neighbours.draw(now, &pool, from, &mut self.rng) {
                if !self.withholds_from(to) {
                    self.transmits.push_back(Transmit { to, what: Payload::Push(part.clone()) });
                }
            }
        }
    }

    /// What follows from records of others.
    fn took(
        &mut self,
        now: Instant,
        unix_ms: u64,
        inserted: Vec<Record>,
        mut dropped: Vec<Record>,
    ) {
        for record in &inserted {
            self.hlc = self.hlc.observe(record.hlc, unix_ms);
        }
        // Also logs that nobody asked for: an admission releases records that waited for it.
        let origins: BTreeSet<_> = inserted.iter().map(|record| record.origin).collect();
        for origin in origins {
            dropped.extend(self.store.prove(origin).1);
        }
        // What was dropped at once must not be persisted after all.
        let lasting: Vec<_> = inserted.iter().filter(|r| self.keeps(r)).cloned().collect();
        if !lasting.is_empty() {
            self.events.push_back(ReplicaEvent::Persist(lasting));
        }
        self.settle(now, &inserted, dropped);
    }

    /// What follows from any change of the store.
    fn settle(&mut self, now: Instant, inserted: &[Record], dropped: Vec<Record>) {
        let forgotten = self.forgotten(dropped);
        if inserted.is_empty() && forgotten.is_empty() {
            return;
        }
        if !forgotten.is_empty() {
            self.events.push_back(ReplicaEvent::Forget(forgotten));
        }
        self.state_changed();
        if inserted.iter().any(is_chained) {
            self.follow_members(now);
        }
    }

    /// Whether the store needs this record, be it only as the head of its log.
    fn keeps(&self, record: &Record) -> bool {
        let Some(log) = self.store.log(record.origin) else { return false };
        log.holds(record) || [log.head(), log.complete_head()].contains(&Some(record))
    }

    /// Where nothing stands any more of what was dropped. Where an earlier record came to stand again, the disk keeps
    /// the dead one: after a restart the log cannot be proved, and anti-entropy drops it again.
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
        if !self.state_event {
            self.state_event = true;
            self.events.push_back(ReplicaEvent::StateChanged);
        }
    }

    /// Adds new members as peers, and drops the nodes that are no longer members.
    fn follow_members(&mut self, now: Instant) {
        let (mut members, mut removed) = view::members(&self.store);
        members.remove(&self.node);
        removed.remove(&self.node);
        let mut peers: BTreeMap<_, _> =
            members.iter().map(|node| (*node, Peer::default())).collect();
        for (node, peer) in std::mem::take(&mut self.peers) {
            match peers.get_mut(&node) {
                Some(kept) => *kept = peer,
                None => self.events.push_back(ReplicaEvent::MemberChanged(node)),
            }
        }
        self.swim.set_peers(now, peers.keys().copied());
        self.rounds.retain(|node| peers.contains_key(node));
        self.peers = peers;
        self.after_swim();
        let known =
            |node: &NodeId| *node == self.node || members.contains(node) || removed.contains(node);
        let strangers = self.store.admitted().filter(|node| !known(node)).collect();
        let forgotten = self.store.close(removed, strangers);
        if !forgotten.is_empty() {
            let forgotten = self.forgotten(forgotten);
            self.events.push_back(ReplicaEvent::Forget(forgotten));
            self.state_changed();
        }
        self.try_begin_writing(now);
    }

    fn after_swim(&mut self) {
        for node in self.swim.take_changed() {
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
        self.send_swim();
    }

    fn send_swim(&mut self) {
        while let Some((to, packet)) = self.swim.poll_transmit() {
            self.transmits.push_back(Transmit { to, what: Payload::Swim(packet) });
        }
    }

    fn candidates(&self) -> Candidates {
        let alive = self.swim.states().filter(|(_, state)| *state == MemberState::Alive);
        // A rumour of a newcomer is quicker than its address.
        let can_be_dialled = |node: &NodeId| {
            self.peers.get(node).is_some_and(|peer| peer.last_heard.is_some())
                || self.state.nodes.get(node).is_some_and(|node| node.facts.is_some())
        };
        let alive = alive.map(|(node, _)| node).filter(can_be_dialled).collect();
        Candidates { alive, all: self.peers.keys().copied().collect() }
    }

    fn note_compared(&mut self, node: NodeId, before: Option<([u8; 16], bool)>) {
        if self.rounds.compared(node) != before {
            self.events.push_back(ReplicaEvent::MemberChanged(node));
        }
    }
}
