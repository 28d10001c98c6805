//! Decides when a container that stays unhealthy is restarted.

use std::time::Duration;

use types::Backoff;

use crate::container::{Container, Status};
use crate::timer::Timer;
use crate::turns::Turn;

/// The restarts of one container.
#[derive(Debug, Default)]
pub(crate) struct Restarts {
    unhealthy: Timer,
    recovered: Timer,
    /// The number of restarts since the container last stayed healthy.
    count: u32,
    /// While a restart is due: the fewest containers that have been ahead of it, and since when.
    queued: Option<(usize, Duration)>,
}

impl Restarts {
    /// Whether to restart the container now. `turn` is called only while a restart is due.
    pub(crate) fn step(
        &mut self,
        container: &Container,
        turn: impl FnOnce() -> Turn,
        now: Duration,
    ) -> bool {
        let needs_restart = container.is_restart_pending
            || container.is_unhealthy && container.status == Status::Running;
        self.unhealthy.observe(needs_restart, now);
        self.recovered.observe(!needs_restart && self.count > 0, now);
        if self.recovered.has_reached(RECOVERY, now) {
            *self = Self::default();
        }
        // Its owner has restarted, or an interrupted agent may have left the container stopped.
        let is_resumed = container.is_restart_pending && self.count == 0;
        let is_due = is_resumed || self.unhealthy.has_reached(BACKOFF.delay(self.count), now);
        if !is_due {
            self.queued = None;
            return false;
        }
        // A restart that has begun has had its turn.
        if !container.is_restart_pending && !self.has_waited(turn(), now) {
            return false;
        }
        *self = Self { count: self.count + 1, ..Self::default() };
        true
    }

    /// The wait begins again whenever the queue advances, so that the next container does not
    /// restart together with the one before it.
    fn has_waited(&mut self, Turn { ahead, wait }: Turn, now: Duration) -> bool {
        self.queued.take_if(|(fewest, _)| ahead < *fewest);
        let (_, since) = *self.queued.get_or_insert((ahead, now));
        now - since >= wait
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.unhealthy.is_running() || self.recovered.is_running()
    }
}

/// How long a container must be unhealthy before each restart.
const BACKOFF: Backoff = Backoff { first: Duration::from_secs(10), max: Duration::from_secs(300) };
/// The backoff is reset once a container has not been unhealthy for this long.
const RECOVERY: Duration = Duration::from_secs(600);
