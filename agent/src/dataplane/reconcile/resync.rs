//! Schedules namespaces to be reread without a kernel notification: those with failed steps, and
//! all others in small batches. Sysctls change without a notification.

use std::collections::BTreeSet;
use std::mem;

use overlay::NetnsKey;
use overlay::plan::Step;
use tokio::time::{Duration, Instant};

use super::{PAUSE, RESYNC};

/// The namespaces that are due to be reread.
#[derive(Debug)]
pub(super) struct ResyncSchedule {
    failed: BTreeSet<NetnsKey>,
    /// The namespaces that remain in the current round.
    turn: Vec<NetnsKey>,
    last_turn: Instant,
    interval: Duration,
}

impl ResyncSchedule {
    /// The first pass reads every namespace, so the first round starts one interval later.
    pub(super) fn new(now: Instant) -> Self {
        Self { failed: BTreeSet::new(), turn: Vec::new(), last_turn: now, interval: RESYNC }
    }

    /// Lengthens the interval on a host with very many remote endpoints. A round reads the kernel's
    /// entries for each of them, which delays attaches and detaches.
    pub(super) fn set_remote_endpoints(&mut self, count: usize) {
        self.interval = RESYNC * (count / ENDPOINTS_PER_INTERVAL).clamp(1, MAX_INTERVALS) as u32;
    }

    /// Whether it is time to [`begin`](Self::begin) a round.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.turn.is_empty() && self.last_turn + self.interval <= now
    }

    pub(super) fn begin(&mut self, all: impl IntoIterator<Item = NetnsKey>, now: Instant) {
        self.turn = all.into_iter().collect();
        self.last_turn = now;
    }

    /// The namespaces to reread in this pass.
    pub(super) fn take(&mut self) -> BTreeSet<NetnsKey> {
        let mut dirty = mem::take(&mut self.failed);
        dirty.extend(self.turn.split_off(self.turn.len().saturating_sub(AT_ONCE)));
        dirty
    }

    pub(super) fn failed(&mut self, step: &Step) {
        self.failed.extend(step.namespaces());
    }

    /// When the next namespace is due.
    pub(super) fn next(&self, now: Instant) -> Instant {
        if self.turn.is_empty() && self.failed.is_empty() {
            self.last_turn + self.interval
        } else {
            now + PAUSE
        }
    }
}

/// The number of namespaces per batch. Reading them takes about 20 ms.
const AT_ONCE: usize = 16;
/// Reading this many remote endpoints takes about 1 % of [`RESYNC`].
const ENDPOINTS_PER_INTERVAL: usize = 10_000;
const MAX_INTERVALS: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_grows_with_the_remote_endpoints_and_shrinks_at_once() {
        let now = Instant::now();
        let mut schedule = ResyncSchedule::new(now);
        for (count, seconds) in [(0, 60), (30_000, 180), (500_000, 600), (19_999, 60)] {
            schedule.set_remote_endpoints(count);
            let due = now + Duration::from_secs(seconds);
            assert_eq!(schedule.next(now), due, "{count} endpoints");
            assert!(schedule.is_due(due) && !schedule.is_due(due - PAUSE));
        }
    }

    #[test]
    fn failed_namespaces_are_reread_at_once_and_the_rest_in_turn() {
        let mut now = Instant::now();
        let mut resyncs = ResyncSchedule::new(now);
        resyncs.failed(&Step::DelNamespace { ns: NetnsKey::Network(3) });
        assert_eq!(resyncs.next(now), now + PAUSE);
        assert_eq!(resyncs.take(), [NetnsKey::Network(3)].into());
        assert!(resyncs.take().is_empty() && !resyncs.is_due(now));

        now = resyncs.next(now);
        assert!(resyncs.is_due(now));
        resyncs.begin((1..=40).map(NetnsKey::Network), now);
        let mut seen = BTreeSet::new();
        for most in [AT_ONCE, AT_ONCE, 8] {
            assert_eq!(resyncs.next(now), now + PAUSE);
            let due = resyncs.take();
            assert_eq!(due.len(), most);
            seen.extend(due);
        }
        assert_eq!((seen.len(), resyncs.next(now)), (40, now + RESYNC));
    }
}
