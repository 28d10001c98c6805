//! Capped exponential backoff, without jitter.

use std::time::Duration;

/// A schedule of delays that starts at `first` and doubles up to `max`. The caller counts the
/// attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The first delay.
    pub first: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl Backoff {
    /// Returns the next delay, given the number of `earlier` delays: `first` for 0, twice that for
    /// 1, and so on. Never overflows.
    pub fn delay(self, earlier: u32) -> Duration {
        // 94 doublings take one nanosecond beyond `Duration::MAX`.
        let doubled = (0..earlier.min(94)).fold(self.first, |delay, _| delay.saturating_mul(2));
        doubled.min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(15) };
        let delays: Vec<_> = (0..7).map(|earlier| backoff.delay(earlier).as_millis()).collect();
        assert_eq!(delays, [500, 1_000, 2_000, 4_000, 8_000, 15_000, 15_000]);
    }

    #[test]
    fn large_counts_saturate() {
        let backoff = Backoff { first: Duration::from_nanos(1), max: Duration::MAX };
        assert_eq!(backoff.delay(40), Duration::from_nanos(1 << 40));
        assert_eq!(backoff.delay(u32::MAX), Duration::MAX);
    }
}
