//! A token bucket with a burst size and a rate per second.

use std::time::{Duration, Instant};

/// The tokens that are left.
#[derive(Clone, Debug)]
pub(crate) struct TokenBucket {
    interval: Duration,
    burst: u32,
    left: u32,
    refilled: Option<Instant>,
}

impl TokenBucket {
    /// A full bucket.
    pub(crate) fn new(per_sec: u32, burst: u32) -> Self {
        Self { interval: Duration::from_secs(1) / per_sec, burst, left: burst, refilled: None }
    }

    /// Takes one token. Returns `false` if the bucket is empty.
    pub(crate) fn take(&mut self, now: Instant) -> bool {
        let refilled = *self.refilled.get_or_insert(now);
        let passed = now.saturating_duration_since(refilled);
        let new = u32::try_from(passed.as_nanos() / self.interval.as_nanos()).unwrap_or(u32::MAX);
        if new >= self.burst - self.left {
            self.left = self.burst;
            self.refilled = Some(now.max(refilled));
        } else {
            self.left += new;
            self.refilled = Some(refilled + self.interval * new);
        }
        let spent = self.left > 0;
        self.left -= u32::from(spent);
        spent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_then_the_rate() {
        let start = Instant::now();
        let mut budget = TokenBucket::new(10, 5);
        let spent = |budget: &mut TokenBucket, at| (0..100).filter(|_| budget.take(at)).count();
        assert_eq!(spent(&mut budget, start), 5);
        assert_eq!(spent(&mut budget, start + Duration::from_millis(99)), 0);
        assert_eq!(spent(&mut budget, start + Duration::from_millis(300)), 3);
        assert_eq!(spent(&mut budget, start + Duration::from_secs(3600)), 5);
    }
}
