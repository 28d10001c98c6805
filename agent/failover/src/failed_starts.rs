//! Decides when to retry a replica that Docker has failed to restart. Docker itself tries only once.

use std::time::Duration;

use types::Backoff;

use crate::timer::Timer;

/// The attempts since a container last ran.
#[derive(Debug, Default)]
pub(crate) struct StartRetries {
    stopped: Timer,
    count: u32,
}

impl StartRetries {
    /// Whether to start the container now.
    pub(crate) fn step(&mut self, needs_start: bool, now: Duration) -> bool {
        if !needs_start {
            self.count = 0;
        }
        self.stopped.observe(needs_start, now);
        let is_due = self.stopped.has_reached(BACKOFF.delay(self.count), now);
        if is_due {
            *self = Self { count: self.count.saturating_add(1), ..Self::default() };
        }
        is_due
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.stopped.is_running()
    }
}

const BACKOFF: Backoff = Backoff { first: Duration::from_secs(2), max: Duration::from_secs(30) };
