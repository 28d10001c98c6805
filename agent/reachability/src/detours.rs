//! Decides for how long a host behind NAT uses the hub for a peer whose direct tunnel has failed.
//!
//! A WireGuard peer has one endpoint, so trying the direct path again interrupts the relayed one if
//! it still fails. The attempts therefore become rarer. Either path may be the broken one, so a
//! tunnel that stays down alternates between them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use desired::PROBE_BUDGET;
use gossip::NodeId;
use types::Backoff;

/// The peers whose tunnels are down, or were recently.
#[derive(Debug, Default)]
pub struct Detours(BTreeMap<NodeId, Detour>);

#[derive(Debug)]
struct Detour {
    until: Instant,
    failures: u32,
    /// When the tunnel went down. An early end of the detour, or a new detour, resets it.
    down_since: Option<Instant>,
}

impl Detours {
    /// Records that a working WireGuard tunnel to `peer` has failed.
    ///
    /// A new tunnel is left to [`Self::update`]. Its first handshake often arrives before the peer
    /// knows this host, and the second one succeeds.
    pub fn failed(&mut self, now: Instant, peer: NodeId) {
        let detour = self.entry(now, peer);
        // A failure during a detour is one of the relayed path.
        if detour.until <= now {
            detour.until = now + RETRY.delay(detour.failures);
            detour.failures += 1;
        }
    }

    /// Changes the path of each tunnel that has stayed down on it, and returns the peers to reach
    /// through the hub now. `down` has the peers whose WireGuard tunnel is down.
    pub fn update(&mut self, now: Instant, down: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        self.0.retain(|_, detour| now < detour.until + FORGET_AFTER);
        for peer in down {
            self.entry(now, *peer).down_since.get_or_insert(now);
        }
        // Each tunnel must get a probe, and those that are down share about one budget a second.
        let trial = TRIAL + Duration::from_secs((down.len() / PROBE_BUDGET) as u64);
        for (peer, detour) in &mut self.0 {
            if down.contains(peer) {
                detour.change_path_after(trial, now);
            } else {
                detour.down_since = None;
            }
        }
        self.0.iter().filter(|(_, detour)| now < detour.until).map(|(peer, _)| *peer).collect()
    }

    fn entry(&mut self, now: Instant, peer: NodeId) -> &mut Detour {
        self.0.entry(peer).or_insert(Detour { until: now, failures: 0, down_since: None })
    }
}

impl Detour {
    /// Starts or ends the detour if the tunnel has been down on its current path for `trial`.
    fn change_path_after(&mut self, trial: Duration, now: Instant) {
        let Some(down_since) = self.down_since else { return };
        let is_relayed = now < self.until;
        let tried_since = if is_relayed { down_since } else { down_since.max(self.until) };
        if now >= tried_since + trial {
            self.until = if is_relayed { now } else { now + RETRY.first };
            self.down_since = Some(now);
        }
    }
}

const RETRY: Backoff = Backoff { first: Duration::from_secs(30), max: Duration::from_secs(3600) };
/// How long a path is tried while the tunnel is down. It includes a handshake, which WireGuard
/// repeats every 5 s.
const TRIAL: Duration = Duration::from_secs(7);
/// How long the direct path must work before its failures are forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId::from_bytes([1; 16]);

    /// The seconds at which the path changes, if the tunnel to [`PEER`] is down whenever
    /// `is_down(second, is_relayed)` holds.
    fn changes(has_worked: bool, is_down: impl Fn(u64, bool) -> bool) -> Vec<u64> {
        let start = Instant::now();
        let mut detours = Detours::default();
        if has_worked {
            detours.failed(start, PEER);
        }
        let mut is_relayed = false;
        let mut changes = Vec::new();
        for second in 0..40 {
            let down = BTreeSet::from_iter(is_down(second, is_relayed).then_some(PEER));
            let relayed = detours.update(start + Duration::from_secs(second), &down);
            if relayed.contains(&PEER) != is_relayed {
                is_relayed = !is_relayed;
                changes.push(second);
            }
        }
        changes
    }

    #[test]
    fn a_new_tunnel_is_relayed_only_if_its_second_handshake_fails() {
        assert_eq!(changes(false, |second, _| second < 5), [0; 0]);
        assert_eq!(changes(false, |_, is_relayed| !is_relayed), [7, 37]);
    }

    #[test]
    fn a_detour_ends_early_if_the_relayed_path_is_broken() {
        assert_eq!(changes(true, |second, is_relayed| second == 0 || is_relayed), [0, 7]);
    }

    #[test]
    fn a_tunnel_that_stays_down_alternates_between_both_paths() {
        assert_eq!(changes(true, |_, _| true), [0, 7, 14, 21, 28, 35]);
    }

    #[test]
    fn a_recovery_or_the_end_of_a_detour_restarts_the_trial() {
        assert_eq!(changes(true, |second, _| !(3..20).contains(&second)), [0, 27, 34]);
        assert_eq!(changes(true, |second, _| second >= 27), [0, 30, 37]);
    }

    #[test]
    fn a_trial_lasts_until_each_tunnel_has_had_a_probe() {
        let start = Instant::now();
        let down = BTreeSet::from_iter((0..160).map(|n| NodeId::from_bytes([n; 16])));
        let mut detours = Detours::default();
        let relayed = [0, 16, 17]
            .map(|second| detours.update(start + Duration::from_secs(second), &down).len());
        assert_eq!(relayed, [0, 0, 160]);
    }

    #[test]
    fn a_detour_lasts_longer_each_time_until_the_direct_path_holds() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let none = BTreeSet::new();
        let mut detours = Detours::default();
        for (failed, until) in [(0, 30), (33, 93), (96, 216), (1000, 1030)] {
            assert!(detours.update(at(failed), &none).is_empty());
            detours.failed(at(failed), PEER);
            detours.failed(at(failed + 1), PEER);
            assert_eq!(detours.update(at(until - 1), &none), [PEER].into());
            assert!(detours.update(at(until), &none).is_empty());
        }
    }
}
