//! The schedule and status of one tunnel, within the probe budget.

use super::probed::{FORGIVEN, SILENT_PENDING};
use super::*;
use crate::tunnels::Transport;

const PEER: NodeId = NodeId::from_bytes([1; 16]);
const TUNNEL: Tunnel = Tunnel { peer: PEER, transport: Transport::Vxlan };

/// A failure detector with one peer in use, and a clock.
struct Scene {
    verdicts: FailureDetector,
    now: Instant,
}

impl Scene {
    fn new(interest: Interest) -> Self {
        let now = Instant::now();
        let mut verdicts = FailureDetector::default();
        verdicts.watch(now, TUNNEL, interest, Start::Assumed);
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

    /// Advances the clock to the next probe, and sends it.
    fn probe(&mut self) {
        self.now = self.verdicts.next_due(self.now);
        assert_eq!(self.verdicts.due(self.now), [TUNNEL]);
    }

    fn is_out(&self) -> bool {
        self.verdicts.avoided().contains(&TUNNEL)
    }
}

#[test]
fn timeout_of_an_unproven_tunnel_starts_when_probes_can_be_sent() {
    let mut scene = Scene { verdicts: FailureDetector::default(), now: Instant::now() };
    scene.verdicts.watch(scene.now, TUNNEL, Interest::InUse, Start::Unproven);
    for _ in 0..2 * SILENT_PENDING {
        assert_eq!(scene.run(Duration::ZERO, false), 1);
        scene.verdicts.not_sent(scene.now - FIRST_RETRY, TUNNEL);
    }
    scene.run(Duration::from_secs(2), false);
    assert_eq!(scene.verdicts.pending().len(), 1);
    scene.run(Duration::from_secs(1), false);
    assert_eq!(scene.verdicts.statuses()[&TUNNEL], TunnelStatus::Down);
}

#[test]
fn assumed_tunnel_waits_a_bounded_time_for_this_host_to_program_it() {
    let mut scene = Scene::new(Interest::InUse);
    let start = scene.now;
    for (seconds, is_out) in [(4, false), (10, true)] {
        while scene.now < start + Duration::from_secs(seconds) {
            scene.probe();
            scene.verdicts.not_sent(scene.now, TUNNEL);
        }
        assert_eq!(scene.is_out(), is_out, "after {seconds} s");
    }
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
    scene.verdicts.set_suspected(scene.now, PEER, true);
    scene.run(Duration::from_secs(1), false);
    assert!(scene.is_out());
}

#[test]
fn suspecting_a_responsive_peer_causes_exactly_one_extra_probe() {
    let mut scene = Scene::new(Interest::Idle);
    scene.run(Duration::from_secs(2), true);
    assert_eq!(scene.run(Duration::from_secs(1), true), 0, "an idle peer is not due");
    scene.verdicts.set_suspected(scene.now, PEER, true);
    assert_eq!(scene.run(Duration::ZERO, true), 1, "a new suspicion causes a probe at once");
    for _ in 0..50 {
        scene.verdicts.set_suspected(scene.now, PEER, true);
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
fn loss_is_not_taken_for_death_and_death_is_detected_within_two_seconds() {
    let mut scene = Scene::new(Interest::InUse);
    scene.verdicts.answered(scene.now, TUNNEL);
    let mut random = 1_u64;
    let mut is_lost = || {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        // 10 % loss in each direction is 19 % per round trip.
        (random >> 33) % 100 < 19
    };
    let mut outages = 0;
    // Each of 25 hosts probes 24 peers every second for an hour.
    for _ in 0..25 * 24 * 3600 {
        let mut lost = 0;
        while is_lost() {
            lost += 1;
        }
        // The shortest runs of losses are skipped to save time. Longer runs begin with them.
        if lost >= 3 {
            (0..=lost).for_each(|_| scene.probe());
            outages += usize::from(scene.is_out());
            scene.verdicts.answered(scene.now, TUNNEL);
        }
    }
    assert!(outages <= 1, "{outages} outages");

    let last_reply = scene.now;
    while !scene.is_out() {
        scene.probe();
    }
    assert_eq!(scene.now - last_reply, Duration::from_millis(1_900));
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
    scene.verdicts.forget(TUNNEL);
    assert!(!scene.is_out());
}
