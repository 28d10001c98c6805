//! The failure detector decides when to probe each tunnel, and when a tunnel is down. It is pure:
//! the time is an argument.
//!
//! When this host has more peers than its probe budget (`PROBE_BUDGET`), the rate limits of
//! [`Queues`] apply. An event costs O(log n) for n tunnels.

mod probed;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, Instant};

use gossip::NodeId;
use imbl::{OrdMap, OrdSet};

use crate::queues::{Queue, Queues};
use crate::tunnels::{Tunnel, TunnelStatus};
use probed::{BLOCKED_UNHEARD, FIRST_RETRY, IDLE, Liveness, Outcome, Probed};
pub(crate) use probed::{Interest, Start};

/// The probe schedule and status of each tunnel.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    tunnels: BTreeMap<Tunnel, Probed>,
    queues: Queues,
    /// Whether this host has more peers than its probe budget.
    is_limited: bool,
    /// Peers that SWIM suspects or reports down.
    suspected: BTreeSet<NodeId>,
    /// Indexes of the tunnels by their [`Outcome`].
    statuses: OrdMap<Tunnel, TunnelStatus>,
    avoided: BTreeSet<Tunnel>,
    pending: BTreeSet<Tunnel>,
    active: OrdSet<Tunnel>,
    blocked: OrdSet<Tunnel>,
    /// Whether an outcome has changed since [`Self::take_changed`].
    has_changed: bool,
}

impl FailureDetector {
    /// Adds a tunnel, or sets the interest of an existing one.
    pub(crate) fn watch(&mut self, now: Instant, tunnel: Tunnel, interest: Interest, start: Start) {
        if !self.tunnels.contains_key(&tunnel) {
            let probed = Probed::new(now, start, self.suspected.contains(&tunnel.peer));
            self.queues.insert(probed.queue(), probed.next, tunnel);
            self.set_outcome(tunnel, probed.outcome(self.is_limited));
            self.tunnels.insert(tunnel, probed);
        }
        self.update(tunnel, |probed, is_limited| {
            probed.interest = interest;
            probed.next = probed.next.min(now + probed.pace(now, is_limited));
        });
    }

    /// Stops probing a tunnel.
    pub(crate) fn forget(&mut self, tunnel: Tunnel) {
        if let Some(probed) = self.tunnels.remove(&tunnel) {
            self.queues.remove(probed.queue(), probed.next, tunnel);
            self.set_outcome(tunnel, Outcome::default());
        }
    }

    /// Sets whether this host has more peers than its probe budget.
    pub(crate) fn set_limited(&mut self, now: Instant, is_limited: bool) {
        if mem::replace(&mut self.is_limited, is_limited) == is_limited {
            return;
        }
        for tunnel in Vec::from_iter(self.tunnels.keys().copied()) {
            self.update(tunnel, |probed, _| {
                probed.is_stale |= !is_limited && !probed.is_busy();
                // Traffic is recorded only while the probe budget is exceeded. When the budget is
                // first exceeded, treat every tunnel as busy, so that running connections keep fast
                // failure detection.
                probed.busy_until = is_limited.then_some(now + FIRST_TRAFFIC);
            });
            self.set_outcome(tunnel, self.tunnels[&tunnel].outcome(is_limited));
        }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.is_limited
    }

    /// Sets whether SWIM suspects a peer. A newly suspected peer is probed at once, and then
    /// quickly until it responds. If only the peer's agent is down, its tunnels still respond, and
    /// the extra probes stop.
    pub(crate) fn set_suspected(&mut self, now: Instant, peer: NodeId, is_suspected: bool) {
        if !set_member(&mut self.suspected, peer, is_suspected) {
            return;
        }
        for tunnel in Tunnel::all_to(peer) {
            self.update(tunnel, |probed, is_limited| {
                probed.is_suspected = is_suspected;
                probed.probes_until_blocked = BLOCKED_UNHEARD;
                probed.verifications = if is_suspected && is_limited { VERIFICATIONS } else { 0 };
                if is_suspected || is_limited && probed.liveness == Liveness::Down {
                    probed.expedite(now);
                }
            });
        }
    }

    /// Records when the last message from a peer's agent arrived.
    pub(crate) fn heard(&mut self, at: Instant, peer: NodeId) {
        for tunnel in Tunnel::all_to(peer) {
            self.update(tunnel, |probed, _| probed.heard(at, tunnel.transport));
        }
    }

    /// Records workload traffic, but only while the probe budget is exceeded. An idle tunnel is
    /// then probed at once, and every second afterwards.
    pub(crate) fn saw_traffic(&mut self, now: Instant, tunnel: Tunnel) {
        if !self.is_limited {
            return;
        }
        self.update(tunnel, |probed, _| {
            if !probed.is_busy() {
                probed.is_stale = true;
                probed.next = probed.next.min(now);
            }
            probed.busy_until = Some(now + BUSY_FOR);
        });
    }

    /// Returns the tunnels to probe now, and schedules their next probes.
    pub(crate) fn due(&mut self, now: Instant) -> Vec<Tunnel> {
        let due = self.queues.due(now, self.is_limited);
        let mut failures = 0;
        for tunnel in &due {
            self.update(*tunnel, |probed, is_limited| {
                // Count the previous, answered probe as a verification only now, when the replies
                // on all the tunnel's networks have had time to arrive.
                if !probed.is_urgent && probed.silent == 0 {
                    probed.verifications = probed.verifications.saturating_sub(1);
                }
                probed.is_urgent = false;
                probed.busy_until = probed.busy_until.filter(|until| *until > now);
                probed.pass(now);
                probed.silent = probed.silent.saturating_add(1);
                if !probed.is_suspected {
                    probed.probes_until_blocked = probed.probes_until_blocked.saturating_sub(1);
                }
                let limit = probed.limit(now, tunnel.transport, is_limited);
                if probed.silent > limit && probed.liveness != Liveness::Down {
                    failures += usize::from(probed.known);
                    probed.fall(now);
                }
                probed.next = now + probed.pace(now, is_limited);
            });
        }
        self.expedite(now, Queue::InUse, failures * FAN_OUT);
        due
    }

    /// Records that a due probe could not be sent. The timeout of a new tunnel starts once this host
    /// has programmed the network.
    pub(crate) fn not_sent(&mut self, now: Instant, tunnel: Tunnel) {
        self.update(tunnel, |probed, _| match &mut probed.liveness {
            Liveness::Pending { unsent, .. } if *unsent < UNSENT_AT_MOST => {
                *unsent += 1;
                probed.silent = 0;
                probed.next = now + FIRST_RETRY;
            }
            Liveness::Up { since }
                if !probed.known && now < *since + FIRST_RETRY * UNSENT_AT_MOST =>
            {
                (probed.silent, probed.next) = (0, now + probed::IN_USE);
            }
            _ => {}
        });
    }

    /// Records a reply.
    pub(crate) fn answered(&mut self, now: Instant, tunnel: Tunnel) {
        let mut recovered_from = None;
        self.update(tunnel, |probed, is_limited| {
            recovered_from = (probed.liveness == Liveness::Down).then(|| probed.queue_while_down());
            probed.silent = 0;
            probed.known = true;
            probed.is_urgent = false;
            probed.is_stale = false;
            if matches!(probed.liveness, Liveness::Down | Liveness::Pending { .. }) {
                probed.liveness = Liveness::Recovering { since: now };
            }
            probed.pass(now);
            probed.next = now + probed.pace(now, is_limited);
        });
        if let Some(queue) = recovered_from {
            self.expedite(now, queue, FAN_OUT);
        }
    }

    /// The tunnels that are down, unproven or serving a flap penalty.
    pub(crate) fn avoided(&self) -> &BTreeSet<Tunnel> {
        &self.avoided
    }

    /// When a tunnel failed its probes, unless it has responded since.
    pub(crate) fn down_since(&self, tunnel: Tunnel) -> Option<Instant> {
        self.tunnels
            .get(&tunnel)
            .filter(|probed| probed.liveness == Liveness::Down)
            .map(|probed| probed.fell_at)
    }

    /// The inherited and unproven tunnels that have neither responded nor failed yet.
    pub(crate) fn pending(&self) -> &BTreeSet<Tunnel> {
        &self.pending
    }

    /// The status of each tunnel. A new tunnel is omitted until it has responded or failed.
    pub(crate) fn statuses(&self) -> &OrdMap<Tunnel, TunnelStatus> {
        &self.statuses
    }

    /// The value of [`ProbeReport::active`](crate::ProbeReport::active).
    pub(crate) fn active(&self) -> &OrdSet<Tunnel> {
        &self.active
    }

    /// The value of [`ProbeReport::blocked`](crate::ProbeReport::blocked).
    pub(crate) fn blocked(&self) -> &OrdSet<Tunnel> {
        &self.blocked
    }

    /// Whether the tunnel is still being probed because SWIM suspects its peer. Above the budget,
    /// these probes may be the tunnel's first.
    pub(crate) fn is_verifying(&self, tunnel: Tunnel) -> bool {
        self.tunnels.get(&tunnel).is_some_and(|probed| probed.verifications > 0)
    }

    /// Whether the outcome of any tunnel has changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        mem::take(&mut self.has_changed)
    }

    /// When the next probe is due.
    pub(crate) fn next_due(&self, now: Instant) -> Instant {
        self.queues.next_due(self.is_limited).unwrap_or(now + IDLE).min(now + IDLE)
    }

    /// Probes the first tunnels of a queue at once, if its rate is limited.
    fn expedite(&mut self, now: Instant, queue: Queue, count: usize) {
        if self.is_limited {
            for tunnel in Vec::from_iter(self.queues.tunnels(queue).take(count)) {
                self.update(tunnel, |probed, _| probed.expedite(now));
            }
        }
    }

    /// Changes a tunnel, and keeps its place in the queues and its outcome in step. `change` also
    /// gets [`Self::is_limited`].
    fn update(&mut self, tunnel: Tunnel, change: impl FnOnce(&mut Probed, bool)) {
        let Some(probed) = self.tunnels.get_mut(&tunnel) else { return };
        let place = (probed.queue(), probed.next);
        let before = probed.outcome(self.is_limited);
        change(probed, self.is_limited);
        if place != (probed.queue(), probed.next) {
            self.queues.remove(place.0, place.1, tunnel);
            self.queues.insert(probed.queue(), probed.next, tunnel);
        }
        let outcome = probed.outcome(self.is_limited);
        if outcome != before {
            self.set_outcome(tunnel, outcome);
        }
    }

    fn set_outcome(&mut self, tunnel: Tunnel, outcome: Outcome) {
        match outcome.status {
            Some(status) => self.statuses.insert(tunnel, status),
            None => self.statuses.remove(&tunnel),
        };
        for (set, is_member) in
            [(&mut self.active, outcome.is_active), (&mut self.blocked, outcome.is_blocked)]
        {
            if is_member {
                set.insert(tunnel);
            } else {
                set.remove(&tunnel);
            }
        }
        set_member(&mut self.avoided, tunnel, outcome.is_avoided);
        set_member(&mut self.pending, tunnel, outcome.is_pending);
        self.has_changed = true;
    }
}

/// Adds or removes a value, and returns whether that changed the set.
fn set_member<T: Ord>(set: &mut BTreeSet<T>, value: T, is_member: bool) -> bool {
    if is_member { set.insert(value) } else { set.remove(&value) }
}

/// How many unsent probes may restart the timeout of a pending tunnel. They take about 5 s.
const UNSENT_AT_MOST: u32 = 200;
/// How many answered probes verify the tunnel to a suspected peer. One is not enough: a reply on
/// any network answers a probe, while the reply on another network may be lost.
const VERIFICATIONS: u8 = 3;
/// How many other tunnels are probed at once when one fails or recovers. A partition or a firewall
/// rule affects many tunnels, and the round robin alone would take long to find them all.
const FAN_OUT: usize = 4;
/// How long a tunnel stays busy after its last traffic.
const BUSY_FOR: Duration = Duration::from_secs(60);
/// The time allowed for the first traffic report after the probe budget is exceeded.
const FIRST_TRAFFIC: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests;
