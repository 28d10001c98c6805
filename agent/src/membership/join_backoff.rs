//! Delays the next attempt of a configured join that was rejected.

use std::time::Duration;

use api::error::Failure;
use tokio::time::{Instant, sleep};
use tracing::error;
use types::Backoff;

use crate::state::{Agent, Phase};

/// A guard that reports the last rejection in `overlayd status` until the guard is dropped.
pub(crate) struct JoinBackoff<'a> {
    agent: &'a Agent,
    rejections: u32,
}

impl<'a> JoinBackoff<'a> {
    pub(crate) fn new(agent: &'a Agent) -> Self {
        Self { agent, rejections: 0 }
    }

    /// Reports `failure`, and waits twice as long as the last time. It returns early if the
    /// configured token is no longer `tried`, or if the host has joined through the API.
    pub(crate) async fn after(&mut self, failure: Failure, tried: Option<&str>) {
        let agent = self.agent;
        let delay = BACKOFF.delay(self.rejections);
        self.rejections = self.rejections.saturating_add(1);
        let hint = failure.hint.as_deref();
        error!(error = %failure, hint, retry_seconds = delay.as_secs(), "cannot join the cluster");
        agent.join_error.send_replace(Some(failure));
        let is_outdated = || {
            let has_joined = !matches!(&*agent.phase.borrow(), Phase::Unjoined | Phase::Joining);
            has_joined || agent.config.read_token().is_ok_and(|current| current.as_deref() != tried)
        };
        sleep_unless(delay, is_outdated).await;
    }
}

impl Drop for JoinBackoff<'_> {
    fn drop(&mut self) {
        self.agent.join_error.send_replace(None);
    }
}

/// Sleeps for `delay`, or until `is_done` returns true.
async fn sleep_unless(delay: Duration, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + delay;
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        if is_done() {
            return;
        }
    }
}

const BACKOFF: Backoff = Backoff { first: Duration::from_secs(15), max: Duration::from_secs(600) };
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_change_ends_the_delay_early() {
        let (start, delay) = (Instant::now(), 2 * POLL_INTERVAL);
        let hour = Duration::from_secs(3600);
        tokio::join!(sleep_unless(delay, || false), sleep_unless(hour, || true));
        assert!(start.elapsed() >= delay);
    }
}
