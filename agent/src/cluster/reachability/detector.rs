//! The failure detector: when to probe a peer, when it is unreachable, and flap damping. Pure: the time is an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gossip::NodeId;

use crate::cluster::joined::TunnelStatus;

/// How much depends on a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interest {
    /// DNS records or services on this host point to its endpoints.
    InUse,
    /// It shares a network with this node.
    Idle,
}

/// The probe schedule and reachability of each peer.
#[derive(Debug, Default)]
pub(super) struct FailureDetector {
    peers: BTreeMap<NodeId, Peer>,
    /// Peers that SWIM suspects or reports down. Only a change triggers a probe.
    doubted: BTreeSet<NodeId>,
    /// Peers that the previous agent on this host found unreachable.
    lost: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Peer {
    interest: Interest,
    next: Instant,
    /// Whether it has ever responded. A new peer may still be programming its side.
    known: bool,
    /// Probes since the last reply.
    silent: u32,
    reach: PeerState,
    /// How often it became unreachable without a long stable period in between.
    falls: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerState {
    /// Reachable.
    In { since: Instant },
    /// Unreachable.
    Out,
    /// Responding again, but not used until its flap penalty has passed.
    Back { since: Instant },
}

impl FailureDetector {
    /// Starts with the peers that the previous agent found unreachable. They stay so until they respond.
    pub(super) fn after(lost: BTreeSet<NodeId>) -> Self {
        Self { lost, ..Self::default() }
    }

    /// Sets the peers to probe. A new peer is reachable until its probes fail.
    pub(super) fn watch(&mut self, now: Instant, interests: BTreeMap<NodeId, Interest>) {
        self.peers.retain(|id, _| interests.contains_key(id));
        for (id, interest) in interests {
            let was_lost = self.lost.remove(&id);
            let fresh = || Peer {
                interest,
                // its end may still be in the making, and would drop what it does not know
                next: if was_lost { now } else { now + IN_USE },
                known: was_lost,
                silent: 0,
                reach: if was_lost { PeerState::Out } else { PeerState::In { since: now } },
                falls: 0,
            };
            let peer = self.peers.entry(id).or_insert_with(fresh);
            peer.interest = interest;
            peer.next = peer.next.min(now + peer.pace());
        }
    }

    /// Sets the peers that SWIM suspects. A newly suspected peer is probed at once, and then quickly until it responds. A peer
    /// whose agent is down keeps responding, and is not probed more often.
    pub(super) fn doubt(&mut self, now: Instant, doubted: BTreeSet<NodeId>) {
        for id in doubted.difference(&self.doubted) {
            if let Some(peer) = self.peers.get_mut(id) {
                peer.next = peer.next.min(now);
            }
        }
        self.doubted = doubted;
    }

    /// Returns the peers to probe now, and schedules their next probes.
    pub(super) fn due(&mut self, now: Instant) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (id, peer) in &mut self.peers {
            if peer.next > now {
                continue;
            }
            peer.pass(now);
            peer.silent = peer.silent.saturating_add(1);
            let at_most = if peer.known { SILENT_AT_MOST } else { SILENT_AT_FIRST };
            if peer.silent > at_most && !matches!(peer.reach, PeerState::Out) {
                peer.fall(now);
            }
            peer.next = now + peer.pace();
            due.push(*id);
        }
        due
    }

    /// Records a reply.
    pub(super) fn answered(&mut self, now: Instant, peer: NodeId) {
        let Some(peer) = self.peers.get_mut(&peer) else { return };
        (peer.silent, peer.known) = (0, true);
        if peer.reach == PeerState::Out {
            peer.reach = PeerState::Back { since: now };
        }
        peer.pass(now);
        peer.next = now + peer.pace();
    }

    /// The peers that are unreachable or serving a flap penalty.
    pub(super) fn unreachable(&self) -> BTreeSet<NodeId> {
        let out = self.peers.iter().filter(|(_, peer)| !matches!(peer.reach, PeerState::In { .. }));
        out.map(|(id, _)| *id).collect()
    }

    /// The status of each peer. A new peer is omitted until it has responded or failed.
    pub(super) fn answering(&self) -> BTreeMap<NodeId, TunnelStatus> {
        let judged =
            self.peers.iter().filter(|(_, peer)| peer.known || peer.reach == PeerState::Out);
        let answers = |peer: &Peer| match peer.reach {
            PeerState::In { .. } => TunnelStatus::Up,
            PeerState::Out => TunnelStatus::Down,
            PeerState::Back { since } => TunnelStatus::Recovering { until: since + peer.penalty() },
        };
        judged.map(|(id, peer)| (*id, answers(peer))).collect()
    }

    /// When the next probe is due.
    pub(super) fn next_due(&self, now: Instant) -> Instant {
        let next = self.peers.values().map(|peer| peer.next).min();
        next.unwrap_or(now + IDLE).min(now + IDLE)
    }
}

impl Peer {
    /// The interval to the next probe. It is short while a reply is missing, so that a failure is detected in about a second.
    fn pace(&self) -> Duration {
        match (self.reach, self.silent, self.interest) {
            (PeerState::In { .. }, 1.., _) => HURRY,
            (PeerState::In { .. }, 0, Interest::Idle) if self.known => IDLE,
            _ => IN_USE,
        }
    }

    /// How long it must respond before it is used again: zero after one outage, and longer with each flap.
    fn penalty(&self) -> Duration {
        match self.falls {
            0 | 1 => Duration::ZERO,
            falls => words::Backoff { first: FIRST_PENALTY, max: LAST_PENALTY }.delay(falls - 2),
        }
    }

    /// Marks a recovering peer as reachable once its penalty has passed.
    fn pass(&mut self, now: Instant) {
        if let PeerState::Back { since } = self.reach
            && now >= since + self.penalty()
        {
            self.reach = PeerState::In { since: now };
        }
    }

    fn fall(&mut self, now: Instant) {
        if let PeerState::In { since } = self.reach
            && now >= since + FORGIVEN
        {
            self.falls = 0;
        }
        // one that never answered has not flapped
        self.falls = (self.falls + u32::from(self.known)).min(MANY);
        self.reach = PeerState::Out;
    }
}

/// Unanswered probes before a peer is unreachable. With 10 % loss in each direction, about one run of probes in 20,000 fails
/// this often.
const SILENT_AT_MOST: u32 = 6;
/// The same for a peer that has never responded. It gets 2.5 s in all to program its side.
const SILENT_AT_FIRST: u32 = 11;
const HURRY: Duration = Duration::from_millis(150);
const IN_USE: Duration = Duration::from_secs(1);
const IDLE: Duration = Duration::from_secs(10);
const FIRST_PENALTY: Duration = Duration::from_secs(5);
const LAST_PENALTY: Duration = Duration::from_secs(300);
/// The number of flaps at which the penalty stops growing.
const MANY: u32 = 10;
/// The flap count resets after a peer has been reachable for this long.
const FORGIVEN: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId::from_bytes([1; 16]);

    /// A watch with one peer in use, and a clock.
    struct Scene {
        verdicts: FailureDetector,
        now: Instant,
    }

    impl Scene {
        fn new(interest: Interest) -> Self {
            let now = Instant::now();
            let mut verdicts = FailureDetector::default();
            verdicts.watch(now, [(PEER, interest)].into());
            Self { verdicts, now }
        }

        /// Lets time pass with every probe answered, or none.
        fn run(&mut self, time: Duration, answers: bool) -> usize {
            let end = self.now + time;
            let mut asked = 0;
            while self.now <= end {
                for peer in self.verdicts.due(self.now) {
                    asked += 1;
                    if answers {
                        self.verdicts.answered(self.now, peer);
                    }
                }
                self.now += Duration::from_millis(50);
            }
            asked
        }

        fn is_out(&self) -> bool {
            self.verdicts.unreachable().contains(&PEER)
        }
    }

    #[test]
    fn a_peer_stays_unreachable_across_a_restart_until_it_responds() {
        let (now, [a, b]) = (Instant::now(), [1, 2].map(|n| NodeId::from_bytes([n; 16])));
        let mut verdicts = FailureDetector::after([a].into());
        verdicts.watch(now, [(a, Interest::Idle), (b, Interest::Idle)].into());
        assert_eq!((verdicts.unreachable(), verdicts.due(now)), ([a].into(), vec![a]));
        verdicts.answered(now, a);
        assert!(verdicts.unreachable().is_empty());
    }

    #[test]
    fn a_peer_that_answers_is_asked_each_second_in_use_and_each_ten_idle() {
        let mut scene = Scene::new(Interest::InUse);
        assert_eq!(scene.run(Duration::from_secs(20), true), 20);
        let mut scene = Scene::new(Interest::Idle);
        assert_eq!(scene.run(Duration::from_secs(20), true), 2);
        assert!(!scene.is_out());
    }

    #[test]
    fn failure_is_detected_within_two_seconds_and_one_lost_probe_is_ignored() {
        let mut scene = Scene::new(Interest::InUse);
        scene.run(Duration::from_secs(5), true);
        scene.run(Duration::from_millis(1_200), false);
        assert!(!scene.is_out(), "one or two lost probes are no silence");
        scene.run(Duration::from_secs(1), false);
        assert!(scene.is_out());
    }

    #[test]
    fn suspicion_speeds_up_detection_of_an_idle_peer() {
        let mut scene = Scene::new(Interest::Idle);
        scene.run(Duration::from_secs(11), true);
        scene.verdicts.doubt(scene.now, [PEER].into());
        scene.run(Duration::from_secs(1), false);
        assert!(scene.is_out());
    }

    #[test]
    fn suspecting_a_responsive_peer_causes_exactly_one_extra_probe() {
        let mut scene = Scene::new(Interest::Idle);
        scene.run(Duration::from_secs(2), true);
        assert_eq!(scene.run(Duration::from_secs(1), true), 0, "an idle peer is not due");
        scene.verdicts.doubt(scene.now, [PEER].into());
        assert_eq!(scene.run(Duration::ZERO, true), 1, "a new suspicion causes a probe at once");
        for _ in 0..50 {
            scene.verdicts.doubt(scene.now, [PEER].into());
            assert_eq!(scene.run(Duration::from_millis(50), true), 0, "a lasting one does not");
        }
        assert!(!scene.is_out());
    }

    #[test]
    fn one_that_flaps_waits_longer_each_time() {
        let mut scene = Scene::new(Interest::InUse);
        let mut waits = Vec::new();
        scene.run(Duration::from_secs(1), true);
        for _ in 0..4 {
            scene.run(Duration::from_secs(3), false);
            assert!(scene.is_out());
            let mut wait = 0;
            while scene.is_out() {
                scene.run(Duration::from_secs(1), true);
                let says_so =
                    matches!(scene.verdicts.answering()[&PEER], TunnelStatus::Recovering { .. });
                assert_eq!(says_so, scene.is_out());
                wait += 1;
            }
            waits.push(wait);
        }
        assert!(waits.windows(2).all(|pair| pair[1] > pair[0]), "{waits:?}");
        assert_eq!(waits[0], 1, "one cut is no flapping");
        scene.run(FORGIVEN, true);
        scene.run(Duration::from_secs(3), false);
        scene.run(Duration::from_secs(1), true);
        assert!(!scene.is_out(), "nor is one after a while");
    }

    #[test]
    fn a_link_that_loses_every_tenth_packet_is_not_out() {
        let mut scene = Scene::new(Interest::InUse);
        scene.run(Duration::from_secs(2), true);
        let (mut random, mut out) = (1_u32, 0);
        for _ in 0..100_000 {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            // both ways
            let arrives = (random >> 8) % 100 >= 19;
            scene.run(Duration::ZERO, arrives);
            out += usize::from(scene.is_out());
        }
        assert_eq!(out, 0, "of 100,000 looks in 83 minutes");
    }

    #[test]
    fn a_new_peer_has_time_and_counts_with_its_first_answer() {
        let mut scene = Scene::new(Interest::InUse);
        assert_eq!(scene.run(Duration::from_millis(900), false), 0, "it may not know us yet");
        scene.run(Duration::from_millis(1_600), false);
        assert!(!scene.is_out());
        scene.run(Duration::from_millis(200), false);
        assert!(scene.is_out(), "its names are gone within three seconds");
        scene.run(Duration::from_secs(1), true);
        assert!(!scene.is_out());
    }

    #[test]
    fn one_that_is_no_longer_watched_is_not_out() {
        let mut scene = Scene::new(Interest::InUse);
        scene.run(Duration::from_secs(5), false);
        assert!(scene.is_out());
        scene.verdicts.watch(scene.now, BTreeMap::new());
        assert!(!scene.is_out());
    }
}
