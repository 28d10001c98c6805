//! Measures how long a condition has held. Times are durations on the controller's clock.

use std::time::Duration;

/// When a condition became true, while it is.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timer(Option<Duration>);

impl Timer {
    /// Starts or continues the timer if the condition holds, and resets it otherwise.
    pub(crate) fn observe(&mut self, holds: bool, now: Duration) {
        self.0 = holds.then(|| self.0.unwrap_or(now));
    }

    pub(crate) fn has_reached(self, duration: Duration, now: Duration) -> bool {
        self.0.is_some_and(|since| now - since >= duration)
    }

    pub(crate) fn is_running(self) -> bool {
        self.0.is_some()
    }
}
