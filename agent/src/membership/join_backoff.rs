//! Delays the next attempt of a configured join that was rejected.

use std::time::Duration;

use api::error::Failure;
use tokio::time::{Instant, sleep};
use tracing::error;

use crate::state::{Agent, Phase};

/// A guard that reports the last rejection in `overlayd status` until the guard is dropped.
pub(crate) struct JoinBackoff<'a> {
    agent: &'a Agent,
    delay: Duration,
}

impl<'a> JoinBackoff<'a> {
    pub(crate) fn new(agent: &'a Agent) -> Self {
        Self { agent, delay: FIRST_DELAY }
    }

    /// Reports `failure`, and waits twice as long as the last time. It returns early if the
    /// configured token is no longer `tried`, or if the host has joined through the API.
    pub(crate) async fn after(&mut self, failure: Failure, tried: Option<&str>) {
        let (agent, delay) = (self.agent, self.delay);
        self.delay = MAX_DELAY.min(delay * 2);
        let hint = failure.hint.as_deref();
        error!(error = %failure, hint, retry_seconds = delay.as_secs(), "cannot join the cluster");
        agent.join_error.send_replace(Some(failure));
        let deadline = Instant::now() + delay;
        while Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let has_joined = !matches!(&*agent.phase.borrow(), Phase::Unjoined | Phase::Joining);
            if has_joined || agent.config.read_token().is_ok_and(|now| now.as_deref() != tried) {
                return;
            }
        }
    }
}

impl Drop for JoinBackoff<'_> {
    fn drop(&mut self) {
        self.agent.join_error.send_replace(None);
    }
}

const FIRST_DELAY: Duration = Duration::from_secs(15);
const MAX_DELAY: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
