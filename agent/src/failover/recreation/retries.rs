//! The backoff of the steps that have failed.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use types::Backoff;

/// The failures of one kind of step, by container or image ID.
pub(super) struct Retries {
    backoff: Backoff,
    failures: BTreeMap<String, Failure>,
}

struct Failure {
    count: u32,
    retry_at: Instant,
    cause: String,
}

impl Retries {
    pub(super) fn new(max: Duration) -> Self {
        Self { backoff: Backoff { first: Duration::from_secs(1), max }, failures: BTreeMap::new() }
    }

    pub(super) fn is_due(&self, id: &str) -> bool {
        self.failures.get(id).is_none_or(|failure| failure.retry_at <= Instant::now())
    }

    /// Records the result of a step. Returns the cause of a failure, unless it is a repetition.
    pub(super) fn record(&mut self, id: &str, result: anyhow::Result<()>) -> Option<String> {
        let last = self.failures.remove(id);
        let cause = format!("{:#}", result.err()?);
        let count = last.filter(|last| last.cause == cause).map_or(0, |last| last.count + 1);
        let retry_at = Instant::now() + self.backoff.delay(count);
        self.failures.insert(id.to_owned(), Failure { count, retry_at, cause: cause.clone() });
        (count == 0).then_some(cause)
    }

    /// The cause of a failure that has repeated itself.
    pub(super) fn lasting_cause(&self, id: &str) -> Option<&str> {
        self.failures.get(id).filter(|failure| failure.count > 0).map(|failure| &*failure.cause)
    }

    pub(super) fn retain(&mut self, is_needed: impl Fn(&str) -> bool) {
        self.failures.retain(|id, _| is_needed(id));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.failures.is_empty()
    }
}
