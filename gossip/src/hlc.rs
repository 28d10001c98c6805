//! Hybrid logical clock (Kulkarni et al., 2014): 48 bits of Unix milliseconds, 16 bits of counter.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A point on the cluster's hybrid logical clock. It orders causally related events, and otherwise
/// follows wall time.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Hlc(pub u64);

impl Hlc {
    /// The earliest point at a wall-clock time in Unix milliseconds.
    pub const fn from_unix_ms(ms: u64) -> Self {
        Self(ms << 16)
    }

    /// The wall-clock part, in Unix milliseconds.
    pub const fn unix_ms(self) -> u64 {
        self.0 >> 16
    }

    /// The next point for an event at wall-clock `now_unix_ms`: after `self`, and not before the
    /// wall clock.
    #[must_use]
    pub fn tick(self, now_unix_ms: u64) -> Self {
        Self::from_unix_ms(now_unix_ms).max(Self(self.0 + 1))
    }

    /// The clock after seeing `other`, which is ignored if it is more than ten minutes ahead of the
    /// wall clock.
    #[must_use]
    pub fn observe(self, other: Self, now_unix_ms: u64) -> Self {
        if other.unix_ms() > now_unix_ms + MAX_AHEAD_MS {
            return self;
        }
        self.max(other)
    }
}

impl fmt::Display for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.unix_ms(), self.0 & 0xffff)
    }
}

const MAX_AHEAD_MS: u64 = 10 * 60 * 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_strictly_increasing_even_when_the_wall_clock_goes_back() {
        let first = Hlc::default().tick(1_000);
        let second = first.tick(500);
        assert!(second > first);
        assert_eq!(second.unix_ms(), 1_000);
    }

    #[test]
    fn a_clock_far_ahead_is_not_followed() {
        let now = 1_000_000;
        let far = Hlc::from_unix_ms(now + MAX_AHEAD_MS + 1);
        assert_eq!(Hlc::default().observe(far, now), Hlc::default());
    }
}
