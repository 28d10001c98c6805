//! When to measure the path MTU to each member.
//!
//! Within the probe budget, each path is measured at least every 5 s. Above the budget, the total
//! rate for preferred paths stops growing, and all other paths share about one measurement per
//! second.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use desired::PROBE_BUDGET;
use gossip::NodeId;
use types::Backoff;

/// The next measurement of each member's path.
#[derive(Debug, Default)]
pub struct MtuSchedule {
    paths: BTreeMap<NodeId, Path>,
    /// The paths that are not being measured, by the time at which they are due.
    queue: BTreeSet<(Instant, NodeId)>,
    preferred: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Path {
    /// `None` during a measurement.
    due: Option<Instant>,
    /// When the last measurement ended, or the member appeared.
    last: Instant,
    /// Consecutive measurements without a result.
    failures: u32,
}

impl MtuSchedule {
    /// Adds a member, which is then due at once, or sets whether an existing one is preferred.
    pub fn set(&mut self, now: Instant, peer: NodeId, is_preferred: bool) {
        let last = self.paths.get(&peer).map(|path| path.last);
        if last.is_none() {
            self.paths.insert(peer, Path { due: Some(now), last: now, failures: 0 });
            self.queue.insert((now, peer));
        }
        if !is_preferred {
            self.preferred.remove(&peer);
        } else if self.preferred.insert(peer)
            && let Some(last) = last
        {
            self.advance(peer, last + self.interval(peer));
        }
    }

    /// Removes a member.
    pub fn remove(&mut self, peer: NodeId) {
        if let Some(Path { due: Some(due), .. }) = self.paths.remove(&peer) {
            self.queue.remove(&(due, peer));
        }
        self.preferred.remove(&peer);
    }

    /// Makes a path due no later than `at`, unless it is being measured.
    pub fn advance(&mut self, peer: NodeId, at: Instant) {
        if let Some(Path { due: Some(due), .. }) = self.paths.get_mut(&peer)
            && at < *due
        {
            self.queue.remove(&(*due, peer));
            self.queue.insert((at, peer));
            *due = at;
        }
    }

    /// When the next measurement is due.
    pub fn next_due(&self) -> Option<Instant> {
        self.queue.first().map(|(due, _)| *due)
    }

    /// Returns a member to measure now. It is not returned again before [`Self::finished`].
    pub fn start(&mut self, now: Instant) -> Option<NodeId> {
        self.next_due().filter(|due| *due <= now)?;
        let (_, peer) = self.queue.pop_first()?;
        self.paths.get_mut(&peer)?.due = None;
        Some(peer)
    }

    /// Records the end of a measurement. `jitter`, from 0 to 1, spreads out paths that were first
    /// measured together.
    pub fn finished(&mut self, now: Instant, peer: NodeId, has_result: bool, jitter: f32) {
        let interval = self.interval(peer).mul_f32(0.5 + jitter / 2.0);
        let Some(path) = self.paths.get_mut(&peer).filter(|path| path.due.is_none()) else {
            return;
        };
        let (delay, failures) = if has_result {
            (interval, 0)
        } else {
            // Retry quickly: a new member's address is unknown only briefly, and its endpoints may
            // start soon.
            let backoff = Backoff { first: FIRST_RETRY, max: interval };
            (backoff.delay(path.failures), path.failures.saturating_add(1))
        };
        *path = Path { due: Some(now + delay), last: now, failures };
        self.queue.insert((now + delay, peer));
    }

    /// The longest time between two measurements of a path.
    fn interval(&self, peer: NodeId) -> Duration {
        let count = |paths: usize| u32::try_from(paths).unwrap_or(u32::MAX);
        if self.paths.len() <= PROBE_BUDGET {
            INTERVAL
        } else if self.preferred.contains(&peer) {
            let shared = INTERVAL * count(self.preferred.len()) / count(PROBE_BUDGET);
            shared.clamp(INTERVAL, MAX_PREFERRED_INTERVAL)
        } else {
            SPACING * count(self.paths.len())
        }
    }
}

const INTERVAL: Duration = Duration::from_secs(5);
/// Half of the time for which the kernel caches a reduced path MTU.
const MAX_PREFERRED_INTERVAL: Duration = Duration::from_secs(300);
/// Above the budget, a non-preferred path's interval is this value times the number of members.
const SPACING: Duration = Duration::from_secs(1);
const FIRST_RETRY: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u16) -> NodeId {
        NodeId::from_bytes(u128::from(n).to_be_bytes())
    }

    /// Runs until `end`, and returns the members that were measured.
    fn run(schedule: &mut MtuSchedule, end: Instant) -> Vec<NodeId> {
        let mut measured = Vec::new();
        while let Some(now) = schedule.next_due().filter(|due| *due <= end) {
            let peer = schedule.start(now).expect("a due path");
            schedule.finished(now, peer, true, 1.0);
            measured.push(peer);
        }
        measured
    }

    /// A schedule in which all members have had their first measurement.
    fn measured(now: Instant, members: u16, preferred: u16) -> MtuSchedule {
        let mut schedule = MtuSchedule::default();
        (0..members).for_each(|n| schedule.set(now, id(n), n < preferred));
        assert_eq!(run(&mut schedule, now).len(), usize::from(members));
        schedule
    }

    #[test]
    fn rate_does_not_grow_with_the_cluster() {
        let now = Instant::now();
        let in_1000_s = |members, preferred| {
            run(&mut measured(now, members, preferred), now + Duration::from_secs(1000)).len()
        };
        assert_eq!(in_1000_s(16, 0), 16 * 200);
        assert_eq!([25, 100, 1000].map(|members| in_1000_s(members, 0)), [1000; 3]);
        assert_eq!(in_1000_s(1000, 4), 996 + 4 * 200);
        assert_eq!(in_1000_s(1000, 320), 680 + 3200);
    }

    #[test]
    fn path_that_becomes_preferred_is_measured_soon_and_once_at_a_time() {
        let now = Instant::now();
        let mut schedule = measured(now, 1000, 0);
        schedule.set(now, id(7), true);
        let later = now + INTERVAL;
        assert_eq!(schedule.start(later), Some(id(7)));
        schedule.advance(id(7), now);
        assert_eq!(schedule.start(later), None);
        schedule.finished(later, id(7), false, 1.0);
        assert_eq!(schedule.next_due(), Some(later + FIRST_RETRY));
        schedule.remove(id(7));
        assert_eq!(schedule.start(later + INTERVAL), None);
    }
}
