//! Rate-limits the derivation of the cluster state, which is slow in a large cluster.

use std::time::{Duration, Instant};

/// Schedules the next derivation. In a large cluster a derivation is slow, and records may arrive
/// continuously.
#[derive(Default)]
pub(super) struct Pace {
    /// Whether the store has changed since the last derivation.
    pub(super) stale: bool,
    not_before: Option<Instant>,
}

impl Pace {
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.stale && self.not_before.is_none_or(|at| at <= now)
    }

    /// When a delayed derivation is due.
    pub(super) fn timeout(&self) -> Option<Instant> {
        self.not_before.filter(|_| self.stale)
    }

    /// Lifts the rate limit for the next derivation.
    pub(super) fn expedite(&mut self) {
        self.not_before = None;
    }

    /// Records a derivation that ran from `begun` to `ended`. `late` is the host's timer lag. It
    /// lengthens the pause, because it also reflects the work of the state's consumers.
    pub(super) fn done(&mut self, begun: Instant, ended: Instant, late: Duration) {
        let rest = ((ended - begun) * REST).max(late).min(MAX_REST);
        *self = Self { stale: false, not_before: Some(ended + rest) };
    }
}

/// The pause after a derivation, as a multiple of its duration, up to [`MAX_REST`]. This node's own
/// writes skip the pause.
const REST: u32 = 4;
const MAX_REST: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_derivations_are_rate_limited_but_never_skipped() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut pace = Pace::default();
        assert!(!pace.is_due(start) && pace.timeout().is_none(), "nothing has changed");
        pace.stale = true;
        assert!(pace.is_due(start));
        pace.done(start, start + ms(50), ms(1));
        pace.stale = true;
        assert!(!pace.is_due(start + ms(249)));
        assert_eq!(pace.timeout(), Some(start + ms(250)));
        assert!(pace.is_due(start + ms(250)));
        pace.expedite();
        assert!(pace.is_due(start + ms(51)), "this node's own writes do not wait");
        pace.done(start, start + ms(5_000), ms(1));
        pace.stale = true;
        assert!(pace.is_due(start + ms(6_000)), "a second is enough");
        pace.done(start, start, ms(100));
        pace.stale = true;
        assert_eq!(pace.timeout(), Some(start + ms(100)), "the host is busy");
    }
}
