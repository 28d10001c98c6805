//! Schedules anti-entropy rounds and chooses the peer for each.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use imbl::OrdMap;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use types::NodeId;

use super::message::{self, SyncReply, SyncRequest};
use super::session::{Resume, Session, Step};
use crate::store::Store;

/// Runs one comparison a second, one at a time.
pub(crate) struct Rounds {
    session: Option<Session>,
    /// The peers with an outstanding request, and when it was sent. They get no second request,
    /// because the replies could not be told apart.
    open: BTreeMap<NodeId, Instant>,
    /// The peer that a caller has requested for the next comparison.
    wanted: Option<NodeId>,
    resume: Resume,
    next_at: Instant,
    /// The recent latency of a comparison's first reply.
    takes: Duration,
    round: u64,
    /// The peers of the last rounds, the latest first.
    recent: VecDeque<NodeId>,
    /// For each peer, the digest at the last comparison, and whether both sides were equal.
    compared: BTreeMap<NodeId, ([u8; 16], bool)>,
    faults: BTreeMap<NodeId, u32>,
    avoid: BTreeMap<NodeId, Instant>,
    /// This node's id, while it fetches its own log from peers. That log is fetched first.
    own: Option<NodeId>,
    caught_up: SyncTimes,
}

/// For each peer, the latest time as of which this node has all of that peer's records. Copied on
/// write.
pub(crate) type SyncTimes = Arc<OrdMap<NodeId, Instant>>;

/// The peers that a round can choose from.
pub(crate) struct Candidates {
    /// Members that SWIM reports as alive, and whose address is known.
    pub(crate) alive: Vec<NodeId>,
    /// The members to ask occasionally, regardless of their SWIM state.
    pub(crate) all: Vec<NodeId>,
}

impl Rounds {
    /// The first comparison is due at once.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            session: None,
            open: BTreeMap::new(),
            wanted: None,
            resume: Resume::new(),
            next_at: now,
            takes: Duration::ZERO,
            round: 0,
            recent: VecDeque::new(),
            compared: BTreeMap::new(),
            faults: BTreeMap::new(),
            avoid: BTreeMap::new(),
            own: None,
            caught_up: SyncTimes::default(),
        }
    }

    pub(crate) fn caught_up(&self) -> &SyncTimes {
        &self.caught_up
    }

    /// Makes later comparisons fetch the log of `own` first. `None` restores the normal order.
    pub(crate) fn ask_for_own(&mut self, own: Option<NodeId>) {
        self.own = own;
    }

    /// Makes the next round due now. The round is skipped if a comparison is still in progress.
    pub(crate) fn expedite(&mut self, now: Instant) {
        self.next_at = now;
    }

    /// When [`handle_timeout`](Self::handle_timeout) is next due.
    pub(crate) fn next_timeout(&self) -> Instant {
        self.next_at
    }

    /// Begins the next comparison if it is due and nothing is being fetched.
    pub(crate) fn handle_timeout(
        &mut self,
        now: Instant,
        store: &Store,
        candidates: &Candidates,
        rng: &mut StdRng,
    ) -> Option<(NodeId, SyncRequest)> {
        if now < self.next_at {
            return None;
        }
        self.next_at = now + EVERY;
        // Starting a new round discards the pending reply. Wait for it, or no round would complete
        // between slow or distant hosts.
        let may_answer =
            |session: &Session| now < session.began + (2 * self.takes).min(REQUEST_TIMEOUT);
        if self.is_busy(now) || self.session.as_ref().is_some_and(may_answer) {
            return None;
        }
        self.round += 1;
        let digest = message::digest(store);
        self.open.retain(|_, since| now < *since + REQUEST_TIMEOUT);
        let wanted = self.wanted.filter(|node| !self.open.contains_key(node));
        let peer = match wanted {
            Some(wanted) => {
                self.wanted = None;
                wanted
            }
            None => self.choose(now, digest, candidates, rng)?,
        };
        Some((peer, self.start(now, peer, digest)))
    }

    /// Compares with `peer` now, or after the fetch in progress, so that repeated calls cannot
    /// starve a fetch.
    pub(crate) fn start_with(
        &mut self,
        now: Instant,
        store: &Store,
        peer: NodeId,
    ) -> Option<SyncRequest> {
        if self.is_busy(now) || self.open.contains_key(&peer) {
            self.wanted = Some(peer);
            return None;
        }
        Some(self.start(now, peer, message::digest(store)))
    }

    fn start(&mut self, now: Instant, peer: NodeId, digest: [u8; 16]) -> SyncRequest {
        let (session, request) = Session::start(now, peer, digest, self.own);
        self.session = Some(session);
        self.open.insert(peer, now);
        self.recent.push_front(peer);
        self.recent.truncate(RECENT);
        request
    }

    /// Whether a fetch is in progress: the session has had its first reply, and has not timed out.
    fn is_busy(&self, now: Instant) -> bool {
        self.session.as_ref().is_some_and(|session| {
            let slow = now >= session.asked + REQUEST_TIMEOUT || now >= session.began + MAX_SESSION;
            !session.is_comparing() && !slow
        })
    }

    /// Handles the reply of `from`. It is ignored unless the current session is with that peer.
    pub(crate) fn handle_reply(
        &mut self,
        now: Instant,
        store: &mut Store,
        from: NodeId,
        reply: SyncReply,
    ) -> Step {
        if let Some(asked) = self.open.remove(&from).filter(|_| compares(&reply)) {
            self.takes = (now - asked).max(self.takes / 2);
        }
        let Some(session) = self.session.as_mut().filter(|session| session.peer == from) else {
            return Step::default();
        };
        let is_answer = reply != SyncReply::Unavailable;
        let began = session.began;
        let step = session.handle(now, store, &mut self.resume, reply);
        if let Some(equal) = step.equal {
            self.compared.insert(from, (session.digest, equal));
        }
        if let Some(fault) = step.faulty {
            self.note_fault(now, from, fault);
        }
        match step.next {
            Some(_) => drop(self.open.insert(from, now)),
            None => {
                if is_answer && step.faulty.is_none() {
                    Arc::make_mut(&mut self.caught_up).insert(from, began);
                }
                self.end(now);
            }
        }
        step
    }

    /// Records a protocol violation by `from`, and avoids that peer for a while.
    pub(crate) fn note_fault(&mut self, now: Instant, from: NodeId, fault: &'static str) {
        let faults = self.faults.entry(from).or_default();
        *faults = faults.saturating_add(1);
        match faults {
            1 => tracing::warn!(node = %from, fault, "a member violated the sync protocol"),
            _ => {
                tracing::debug!(node = %from, fault, faults, "a member violated the sync protocol again")
            }
        }
        self.avoid.insert(from, now + AVOID);
    }

    /// A request to `to` was not answered.
    pub(crate) fn handle_failed(&mut self, now: Instant, to: NodeId) {
        self.open.remove(&to);
        if self.session.as_ref().is_some_and(|session| session.peer == to) {
            self.end(now);
        }
    }

    fn end(&mut self, now: Instant) {
        self.session = None;
        if self.wanted.is_some() {
            self.next_at = now;
        }
    }

    /// Records the result of a comparison with `from`.
    pub(crate) fn was_compared(&mut self, from: NodeId, digest: [u8; 16], equal: bool) {
        self.compared.insert(from, (digest, equal));
    }

    /// Whether the last comparison with `peer` found both sides equal, at this `digest`.
    pub(crate) fn equal(&self, peer: NodeId, digest: [u8; 16]) -> Option<bool> {
        self.compared.get(&peer).map(|compared| *compared == (digest, true))
    }

    /// Whether the last comparison with `peer` found a difference.
    pub(crate) fn has_differed(&self, peer: NodeId) -> bool {
        self.compared.get(&peer).is_some_and(|(_, equal)| !equal)
    }

    /// The peer among `peers`, if any, whose connection will soon reach the idle timeout because it
    /// has not been asked recently.
    pub(crate) fn overdue(&self, peers: &[NodeId]) -> Option<NodeId> {
        let peer = *self.recent.get(OVERDUE)?;
        (peers.contains(&peer) && !self.recent.range(..OVERDUE).any(|recent| *recent == peer))
            .then_some(peer)
    }

    /// The number of protocol violations of each peer.
    pub(crate) fn faults(&self) -> &BTreeMap<NodeId, u32> {
        &self.faults
    }

    /// Forgets nodes that are no longer members.
    pub(crate) fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.compared.retain(|node, _| is_member(node));
        self.faults.retain(|node, _| is_member(node));
        self.avoid.retain(|node, _| is_member(node));
        self.open.retain(|node, _| is_member(node));
        self.wanted.take_if(|node| !is_member(node));
        self.session.take_if(|session| !is_member(&session.peer));
        // Keep the latest entry even for a former member, because it shows that this node has
        // caught up once.
        let latest = self.caught_up.values().max().copied();
        let gone =
            self.caught_up.iter().filter(|(node, at)| !is_member(node) && Some(**at) < latest);
        for node in gone.map(|(node, _)| *node).collect::<Vec<_>>() {
            Arc::make_mut(&mut self.caught_up).remove(&node);
        }
    }

    /// Chooses a random live peer, preferably one that is not known to be equal. Some rounds choose
    /// among `candidates.all` instead, because SWIM may be wrong. Equal peers are asked in turn, so
    /// that their connections do not reach the idle timeout.
    fn choose(
        &mut self,
        now: Instant,
        digest: [u8; 16],
        candidates: &Candidates,
        rng: &mut StdRng,
    ) -> Option<NodeId> {
        self.avoid.retain(|_, until| now < *until);
        let any = self.round.is_multiple_of(ANY_EVERY) || candidates.alive.is_empty();
        let pool = if any { &candidates.all } else { &candidates.alive };
        let free: Vec<_> =
            pool.iter().copied().filter(|node| !self.open.contains_key(node)).collect();
        let good: Vec<_> =
            free.iter().copied().filter(|node| !self.avoid.contains_key(node)).collect();
        let news = |node: &NodeId| any || self.compared.get(node) != Some(&(digest, true));
        let news: Vec<_> = good.iter().copied().filter(news).collect();
        let age = |node: &&NodeId| {
            self.recent.iter().position(|recent| recent == *node).unwrap_or(RECENT)
        };
        let in_turn = || good.iter().max_by_key(age);
        let chosen = news.choose(rng).or_else(in_turn).or_else(|| free.choose(rng));
        chosen.copied()
    }
}

/// Whether `reply` responds to a digest comparison, the first request of a session.
pub(crate) fn compares(reply: &SyncReply) -> bool {
    matches!(reply, SyncReply::Equal | SyncReply::Summaries(_))
}

const EVERY: Duration = Duration::from_secs(1);
const ANY_EVERY: u64 = 4;
/// The number of rounds whose peers are remembered. It exceeds the rounds needed to ask every
/// candidate once.
const RECENT: usize = 32;
/// The number of one-second rounds after which a peer is overdue. An idle connection closes after
/// 30 seconds.
const OVERDUE: usize = 23;
/// How long a request may stay unanswered.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long one session may delay the next. The records that it has fetched are kept.
const MAX_SESSION: Duration = Duration::from_secs(60);
/// How long a faulty peer is chosen only as a last resort.
const AVOID: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;
    use crate::body::Kind;
    use crate::genesis::{self, GenesisParams};
    use crate::hlc::Hlc;
    use crate::keys::NodeKey;
    use crate::live::LiveSet;
    use crate::record::{Draft, Stamp};
    use crate::sync::message::{LogPart, Summary};

    const SECOND: Duration = Duration::from_secs(1);

    struct World {
        rounds: Rounds,
        store: Store,
        peers: Vec<NodeId>,
        rng: StdRng,
        now: Instant,
    }

    impl World {
        fn new(peers: u8) -> Self {
            let key = NodeKey::from_seed([1; 32]);
            let params = GenesisParams::new("lab", key.public(), [0; 32]);
            let (genesis, _) = genesis::create(params, &key, Hlc(1)).expect("a short name");
            let store = Store::new(genesis).expect("a genesis");
            let now = Instant::now();
            let peers = (1..=peers).map(|n| NodeId::from_bytes([n; 16])).collect();
            Self { rounds: Rounds::new(now), store, peers, rng: StdRng::seed_from_u64(1), now }
        }

        fn tick(&mut self) -> Option<(NodeId, SyncRequest)> {
            self.now += SECOND;
            let candidates = Candidates { alive: self.peers.clone(), all: self.peers.clone() };
            self.rounds.handle_timeout(self.now, &self.store, &candidates, &mut self.rng)
        }

        fn reply(&mut self, from: NodeId, reply: SyncReply) -> Step {
            self.rounds.handle_reply(self.now, &mut self.store, from, reply)
        }

        /// The reply of a peer that claims to have more records of the only log.
        fn ahead(&self) -> SyncReply {
            let origin = self.store.logs().next().expect("a genesis").0;
            let at = (u64::MAX, u64::MAX);
            let more = Summary { origin, complete: at, head: at, root: [0; 16] };
            SyncReply::Summaries(vec![more; 1_000])
        }
    }

    #[test]
    fn a_slow_peer_is_asked_one_question_at_a_time_and_is_not_faulty() {
        let mut world = World::new(1);
        let (peer, _) = world.tick().expect("the first question");
        assert_eq!(world.tick(), None, "the first one is open");
        let ahead = world.ahead();
        assert!(matches!(world.reply(peer, ahead).next, Some(SyncRequest::Ranges { .. })));
        let now = world.now;
        assert_eq!(world.rounds.start_with(now, &world.store, peer), None);
        let step = world.reply(peer, SyncReply::Unavailable);
        assert_eq!((step.faulty, world.rounds.faults().len()), (None, 0));
    }

    #[test]
    fn where_all_take_longer_than_a_round_to_answer_records_are_fetched_all_the_same() {
        let mut world = World::new(20);
        let mut asked = VecDeque::from([None, None]);
        let fetches = (0..10).any(|_| {
            asked.push_back(world.tick());
            let answers = asked.pop_front().flatten();
            answers.is_some_and(|(peer, _)| world.reply(peer, world.ahead()).next.is_some())
        });
        assert!(fetches);
    }

    #[test]
    fn a_comparison_does_not_cover_a_record_written_before_its_reply() {
        let mut world = World::new(1);
        let (peer, _) = world.tick().expect("the first question");
        let compared = message::digest(&world.store);
        let stamp = Stamp { epoch: 1, version: 2, hlc: Hlc(2) };
        let facts = Draft { kind: Kind::NodeFacts as u16, key: vec![], value: Some(vec![1]) };
        let record = LiveSet::default().sign(&NodeKey::from_seed([1; 32]), stamp, &facts);
        let _ = world.store.insert(record.expect("short"));
        world.reply(peer, SyncReply::Equal);
        assert_eq!(world.rounds.equal(peer, message::digest(&world.store)), Some(false));
        assert_eq!(world.rounds.equal(peer, compared), Some(true));
    }

    #[test]
    fn an_unresponsive_peer_delays_no_round() {
        let mut world = World::new(20);
        assert!((0..10).all(|_| world.tick().is_some()));
    }

    #[test]
    fn a_requested_sync_does_not_abort_the_running_one() {
        let mut world = World::new(3);
        let (peer, _) = world.tick().expect("the first question");
        let ahead = world.ahead();
        assert!(world.reply(peer, ahead).next.is_some());
        let other = world.peers.iter().copied().find(|node| *node != peer).expect("three");
        let now = world.now;
        assert_eq!(world.rounds.start_with(now, &world.store, other), None);
        world.rounds.handle_failed(now, peer);
        assert!(world.rounds.next_timeout() <= now, "at once");
        assert_eq!(world.tick().map(|(peer, _)| peer), Some(other));
    }

    #[test]
    fn an_endless_session_does_not_starve_other_peers() {
        let mut world = World::new(2);
        let (peer, _) = world.tick().expect("the first question");
        let ahead = world.ahead();
        assert!(world.reply(peer, ahead).next.is_some());
        let begun = world.now;
        let next = loop {
            if let Some((next, _)) = world.tick() {
                break next;
            }
            let origin = world.store.logs().next().expect("a genesis").0;
            let nothing =
                SyncReply::Range(LogPart { origin, head: None, records: vec![], more: false });
            assert!(world.reply(peer, nothing).next.is_some(), "on and on");
            assert!(world.now < begun + 2 * MAX_SESSION, "never ends");
        };
        assert_ne!(next, peer);
    }
}
