//! Decides whether the reconcile pass that a request waits for is advancing. Pure: the time is an
//! argument.

use std::mem;
use std::time::{Duration, Instant};

/// What the reconciler is doing at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Activity {
    /// The numbers of the last pass that has begun, and of the last that has ended.
    pub(super) begun: u64,
    pub(super) ended: u64,
    /// When the last pass, namespace read or plan step began.
    pub(super) advanced_at: Instant,
}

/// Tracks the progress of the running pass and the next one. Later passes do not count, because
/// they only retry failures or serve other requests.
pub(super) struct PassProgress {
    running: u64,
    ended: u64,
}

impl PassProgress {
    pub(super) fn new(activity: Activity) -> Self {
        Self { running: activity.begun, ended: activity.ended }
    }

    /// Whether the reconciler has finished one of the two tracked passes since the last call, or is
    /// still advancing in one.
    pub(super) fn has_progressed(&mut self, now: Instant, activity: Activity) -> bool {
        let Activity { begun, ended, advanced_at } = activity;
        let before = mem::replace(&mut self.ended, ended);
        let is_advancing = begun > ended && now < advanced_at + MAX_KERNEL_WAIT;
        before <= self.running && (before != ended || is_advancing)
    }
}

/// How long one kernel operation may run and still count as progress. Changes of links, addresses
/// and filters take one kernel lock for all namespaces, and one operation may take it many times.
/// While other programs create many links, that can last longer than a request's timeout.
const MAX_KERNEL_WAIT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `has_progressed` for each poll, given as `(now, [begun, ended], advanced_at)` with
    /// times in seconds. Pass 5 is running at the start.
    fn polls<const N: usize>(polls: [(u64, [u64; 2], u64); N]) -> [bool; N] {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut progress = PassProgress::new(Activity { begun: 5, ended: 4, advanced_at: start });
        polls.map(|(now, [begun, ended], last)| {
            progress.has_progressed(at(now), Activity { begun, ended, advanced_at: at(last) })
        })
    }

    #[test]
    fn each_operation_may_wait_a_minute_for_the_kernel() {
        let found = polls([(59, [5, 4], 0), (60, [5, 4], 0), (120, [5, 4], 61), (121, [5, 4], 61)]);
        assert_eq!(found, [true, false, true, false]);
    }

    #[test]
    fn an_idle_reconciler_makes_no_progress() {
        assert_eq!(polls([(1, [5, 5], 0), (2, [5, 5], 0)]), [true, false]);
    }

    #[test]
    fn passes_after_the_next_do_not_count() {
        let pass = |n| (n, [n, n - 1], n);
        assert_eq!(polls([pass(6), pass(7), pass(7), pass(8)]), [true, true, false, false]);
    }
}
