//! The failure detector: when to probe a tunnel, when it is down, and flap damping. Pure: the time is an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gossip::NodeId;

use crate::tunnels::{Transport, Tunnel, TunnelStatus};

/// How much depends on a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interest {
    /// DNS records, services or egress routes on this host point through it.
    InUse,
    /// It only carries a shared network.
    Idle,
}

/// The initial state of a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// Used until its probes fail. The first probe is delayed, because the peer may still be programming its side.
    Assumed,
    /// Probed at once, and used meanwhile: it carried traffic before this agent started.
    Inherited,
    /// Probed at once, and not used before the first reply.
    Unproven,
    /// Down until it responds, as the previous agent found it.
    Down,
}

/// The probe schedule and status of each tunnel.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    tunnels: BTreeMap<Tunnel, Probed>,
    /// Peers that SWIM suspects or reports down. Only a change triggers a probe.
    doubted: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Probed {
    interest: Interest,
    next: Instant,
    /// Whether it has ever responded. A new peer may still be programming its side.
    known: bool,
    /// Probes since the last reply.
    silent: u32,
    reach: Reach,
    /// How often it became unreachable without a long stable period in between.
    falls: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reach {
    /// Waiting for the first reply. `unsent` counts the probes that could not be sent.
    Pending { is_used: bool, unsent: u32 },
    /// Reachable.
    In { since: Instant },
    /// Unreachable.
    Out,
    /// Responding again, but not used until its flap penalty has passed.
    Back { since: Instant },
}

impl FailureDetector {
    /// Sets the tunnels to probe. The [`Start`] applies only to new ones.
    pub(crate) fn watch(&mut self, now: Instant, tunnels: BTreeMap<Tunnel, (Interest, Start)>) {
        self.tunnels.retain(|tunnel, _| tunnels.contains_key(tunnel));
        for (tunnel, (interest, start)) in tunnels {
            let probed = self.tunnels.entry(tunnel).or_insert_with(|| {
                let (reach, next) = match start {
                    Start::Assumed => (Reach::In { since: now }, now + IN_USE),
                    Start::Inherited => (Reach::Pending { is_used: true, unsent: 0 }, now),
                    Start::Unproven => (Reach::Pending { is_used: false, unsent: 0 }, now),
                    Start::Down => (Reach::Out, now),
                };
                Probed { interest, next, known: start == Start::Down, silent: 0, reach, falls: 0 }
            });
            probed.interest = interest;
            probed.next = probed.next.min(now + probed.pace());
        }
    }

    /// Sets the peers that SWIM suspects. A newly suspected peer is probed at once, and then quickly until it responds. A peer
    /// whose agent is down keeps responding, and is not probed more often.
    pub(crate) fn doubt(&mut self, now: Instant, doubted: BTreeSet<NodeId>) {
        for tunnel in doubted.difference(&self.doubted).flat_map(|peer| Tunnel::all_to(*peer)) {
            if let Some(probed) = self.tunnels.get_mut(&tunnel) {
                probed.next = probed.next.min(now);
            }
        }
        self.doubted = doubted;
    }

    /// Returns the tunnels to probe now, and schedules their next probes.
    pub(crate) fn due(&mut self, now: Instant) -> Vec<Tunnel> {
        let mut due = Vec::new();
        for (tunnel, probed) in &mut self.tunnels {
            if probed.next > now {
                continue;
            }
            probed.pass(now);
            probed.silent = probed.silent.saturating_add(1);
            if probed.silent > probed.limit(tunnel.transport) && probed.reach != Reach::Out {
                probed.fall(now);
            }
            probed.next = now + probed.pace();
            due.push(*tunnel);
        }
        due
    }

    /// Records that a due probe could not be sent. The timeout of a pending tunnel starts once this host has programmed the
    /// network.
    pub(crate) fn not_sent(&mut self, now: Instant, tunnel: Tunnel) {
        if let Some(probed) = self.tunnels.get_mut(&tunnel)
            && let Reach::Pending { unsent, .. } = &mut probed.reach
            && *unsent < UNSENT_AT_MOST
        {
            *unsent += 1;
            (probed.silent, probed.next) = (0, now + FIRST_RETRY);
        }
    }

    /// Records a reply.
    pub(crate) fn answered(&mut self, now: Instant, tunnel: Tunnel) {
        let Some(probed) = self.tunnels.get_mut(&tunnel) else { return };
        (probed.silent, probed.known) = (0, true);
        if matches!(probed.reach, Reach::Out | Reach::Pending { .. }) {
            probed.reach = Reach::Back { since: now };
        }
        probed.pass(now);
        probed.next = now + probed.pace();
    }

    /// The tunnels that are down, unproven or serving a flap penalty.
    pub(crate) fn avoided(&self) -> BTreeSet<Tunnel> {
        let is_used =
            |reach: Reach| matches!(reach, Reach::In { .. } | Reach::Pending { is_used: true, .. });
        self.tunnels.iter().filter(|(_, it)| !is_used(it.reach)).map(|(id, _)| *id).collect()
    }

    /// The inherited and unproven tunnels that have neither responded nor failed yet.
    pub(crate) fn pending(&self) -> impl Iterator<Item = Tunnel> {
        let pending =
            self.tunnels.iter().filter(|(_, it)| matches!(it.reach, Reach::Pending { .. }));
        pending.map(|(tunnel, _)| *tunnel)
    }

    /// The status of each tunnel. A new tunnel is omitted until it has responded or failed.
    pub(crate) fn statuses(&self) -> BTreeMap<Tunnel, TunnelStatus> {
        let status = |probed: &Probed| match probed.reach {
            Reach::Pending { .. } => None,
            Reach::In { .. } => probed.known.then_some(TunnelStatus::Up),
            Reach::Out => Some(TunnelStatus::Down),
            Reach::Back { since } => {
                Some(TunnelStatus::Recovering { until: since + probed.penalty() })
            }
        };
        self.tunnels.iter().filter_map(|(id, probed)| Some((*id, status(probed)?))).collect()
    }

    /// When the next probe is due.
    pub(crate) fn next_due(&self, now: Instant) -> Instant {
        let next = self.tunnels.values().map(|probed| probed.next).min();
        next.unwrap_or(now + IDLE).min(now + IDLE)
    }
}

impl Probed {
    /// The interval to the next probe. It is short while a reply is missing, so that a failure is detected in about a second.
    fn pace(&self) -> Duration {
        match (self.reach, self.silent, self.interest) {
            // A new endpoint is waiting for the reply.
            (Reach::Pending { is_used: false, .. }, sent, _) => {
                HURRY.min(FIRST_RETRY * sent.max(1))
            }
            (Reach::Pending { .. }, ..) | (Reach::In { .. }, 1.., _) => HURRY,
            (Reach::In { .. }, 0, Interest::Idle) if self.known => IDLE,
            _ => IN_USE,
        }
    }

    /// How many probes may go unanswered before the tunnel is down.
    fn limit(&self, transport: Transport) -> u32 {
        match (self.reach, transport) {
            (Reach::Pending { is_used: false, .. }, Transport::Wireguard) => SILENT_HANDSHAKE,
            (Reach::Pending { .. }, _) => SILENT_PENDING,
            _ if self.known => SILENT_AT_MOST,
            _ => SILENT_AT_FIRST,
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
        if let Reach::Back { since } = self.reach
            && now >= since + self.penalty()
        {
            self.reach = Reach::In { since: now };
        }
    }

    fn fall(&mut self, now: Instant) {
        if let Reach::In { since } = self.reach
            && now >= since + FORGIVEN
        {
            self.falls = 0;
        }
        // one that never answered has not flapped
        self.falls = (self.falls + u32::from(self.known)).min(MANY);
        self.reach = Reach::Out;
    }
}

/// Unanswered probes before a peer is unreachable. With 10 % loss in each direction, about one run of probes in 20,000 fails
/// this often.
const SILENT_AT_MOST: u32 = 6;
/// The same for a peer that has never responded. It gets 2.5 s in all to program its side.
const SILENT_AT_FIRST: u32 = 11;
/// The same for a pending tunnel: about 2.5 s.
const SILENT_PENDING: u32 = 18;
/// The same for an unproven WireGuard tunnel: about 6 s, because a lost handshake is repeated after 5 s (protocol paper,
/// section 6.1).
const SILENT_HANDSHAKE: u32 = 42;
/// Unsent probes that do not count against a pending tunnel: about 5 s.
const UNSENT_AT_MOST: u32 = 200;
const FIRST_RETRY: Duration = Duration::from_millis(25);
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
    const TUNNEL: Tunnel = Tunnel { peer: PEER, transport: Transport::Vxlan };

    /// A watch with one peer in use, and a clock.
    struct Scene {
        verdicts: FailureDetector,
        now: Instant,
    }

    impl Scene {
        fn new(interest: Interest) -> Self {
            let now = Instant::now();
            let mut verdicts = FailureDetector::default();
            verdicts.watch(now, [(TUNNEL, (interest, Start::Assumed))].into());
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
            self.verdicts.avoided().contains(&TUNNEL)
        }
    }

    #[test]
    fn timeout_of_an_unproven_tunnel_starts_when_probes_can_be_sent() {
        let mut scene = Scene { verdicts: FailureDetector::default(), now: Instant::now() };
        scene.verdicts.watch(scene.now, [(TUNNEL, (Interest::InUse, Start::Unproven))].into());
        for _ in 0..2 * SILENT_PENDING {
            assert_eq!(scene.run(Duration::ZERO, false), 1);
            scene.verdicts.not_sent(scene.now - FIRST_RETRY, TUNNEL);
        }
        scene.run(Duration::from_secs(2), false);
        assert_eq!(scene.verdicts.pending().count(), 1);
        scene.run(Duration::from_secs(1), false);
        assert_eq!(scene.verdicts.statuses()[&TUNNEL], TunnelStatus::Down);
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
                    matches!(scene.verdicts.statuses()[&TUNNEL], TunnelStatus::Recovering { .. });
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
