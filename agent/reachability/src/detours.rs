//! Decides for how long a host behind NAT uses the hub for a peer whose direct tunnel has failed.
//!
//! A WireGuard peer has one endpoint, so trying the direct path again interrupts the relayed one if
//! it still fails. The attempts therefore become rarer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gossip::NodeId;
use types::Backoff;

/// The peers whose tunnels have failed recently.
#[derive(Debug, Default)]
pub struct Detours(BTreeMap<NodeId, Detour>);

#[derive(Debug)]
struct Detour {
    until: Instant,
    /// When another detour starts, if the tunnel is still down.
    trial_ends: Instant,
    failures: u32,
}

impl Detours {
    /// Records that the WireGuard tunnel to `peer` has failed.
    pub fn failed(&mut self, now: Instant, peer: NodeId) {
        let detour =
            self.0.entry(peer).or_insert(Detour { until: now, trial_ends: now, failures: 0 });
        // A failure during a detour is one of the relayed path.
        if detour.until <= now {
            detour.until = now + RETRY.delay(detour.failures);
            detour.trial_ends = detour.until + TRIAL;
            detour.failures += 1;
        }
    }

    /// Records that a new tunnel to `peer` has not responded. The first handshake often arrives
    /// before the peer knows this host, so a detour starts only if the second one fails too.
    pub fn unanswered(&mut self, now: Instant, peer: NodeId) {
        let trial_ends = now + SECOND_HANDSHAKE;
        self.0.entry(peer).or_insert(Detour { until: now, trial_ends, failures: 0 });
    }

    /// Starts another detour for each peer whose direct path has had its trial, and `is_down`. A
    /// tunnel that stays down reports no new failure.
    pub fn renew(&mut self, now: Instant, is_down: impl Fn(NodeId) -> bool) {
        for (peer, detour) in &mut self.0 {
            // The detour stays short, because the relayed path may be the one that fails.
            if detour.trial_ends <= now && is_down(*peer) {
                detour.until = now + RETRY.first;
                detour.trial_ends = detour.until + TRIAL;
            }
        }
    }

    /// The peers to reach through the hub now.
    pub fn current(&mut self, now: Instant) -> BTreeSet<NodeId> {
        self.0.retain(|_, detour| now < detour.until + FORGET_AFTER);
        self.0.iter().filter(|(_, detour)| now < detour.until).map(|(peer, _)| *peer).collect()
    }
}

const RETRY: Backoff = Backoff { first: Duration::from_secs(30), max: Duration::from_secs(3600) };
/// How long the direct path is tried after a detour. It allows for one lost handshake.
const TRIAL: Duration = Duration::from_secs(10);
/// A new tunnel fails its probes after 2.5 s, and WireGuard repeats a handshake after 5 s.
const SECOND_HANDSHAKE: Duration = Duration::from_secs(4);
/// How long the direct path must work before its failures are forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_tunnel_is_relayed_only_if_its_second_handshake_fails() {
        let (peer, start) = (NodeId::from_bytes([1; 16]), Instant::now());
        for is_blocked in [false, true] {
            let mut detours = Detours::default();
            detours.unanswered(start, peer);
            let is_relayed = [(2, true), (4, is_blocked)].map(|(seconds, is_down)| {
                let now = start + Duration::from_secs(seconds);
                detours.renew(now, |_| is_down);
                detours.current(now).contains(&peer)
            });
            assert_eq!(is_relayed, [false, is_blocked]);
        }
    }

    #[test]
    fn a_tunnel_that_stays_down_alternates_between_both_paths() {
        let (peer, start) = (NodeId::from_bytes([1; 16]), Instant::now());
        let mut detours = Detours::default();
        detours.failed(start, peer);
        let is_relayed = [(29, true), (39, true), (40, true), (69, true), (80, false)].map(
            |(seconds, is_down)| {
                let now = start + Duration::from_secs(seconds);
                detours.renew(now, |_| is_down);
                detours.current(now).contains(&peer)
            },
        );
        assert_eq!(is_relayed, [true, false, true, true, false]);
    }

    #[test]
    fn a_detour_lasts_longer_each_time_until_the_direct_path_holds() {
        let (peer, start) = (NodeId::from_bytes([1; 16]), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut detours = Detours::default();
        for (failed, until) in [(0, 30), (33, 93), (96, 216), (1000, 1030)] {
            assert!(detours.current(at(failed)).is_empty());
            detours.failed(at(failed), peer);
            detours.failed(at(failed + 1), peer);
            assert_eq!(detours.current(at(until - 1)), [peer].into());
            assert!(detours.current(at(until)).is_empty());
        }
    }
}
