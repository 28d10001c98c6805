//! Checks suspects one after another, without letting a slow one delay the others.
//!
//! Docker answers no request about a container while an operation on it hangs, for example on a
//! lost mount. Such a check continues in the background, and is not repeated until it has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::JoinError;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use crate::docker_engine::Suspect;

/// The further suspects that a check has found.
pub(super) type CheckResult = anyhow::Result<Vec<Suspect>>;

/// The work that a round leaves to the next. Dropping it cancels the checks in the background.
#[derive(Default)]
pub(super) struct Rounds {
    /// The suspects that the next round checks.
    waiting: BTreeSet<Suspect>,
    /// The checks that continue in the background.
    slow: BTreeMap<Suspect, AbortOnDropHandle<CheckResult>>,
    /// The last error of each failing check, so that it is logged only once.
    errors: BTreeMap<Suspect, String>,
}

impl Rounds {
    /// Checks `suspects` in their order, together with those that earlier rounds have left.
    pub(super) async fn run<F>(
        &mut self,
        mut suspects: BTreeSet<Suspect>,
        check: impl Fn(Suspect) -> F,
    ) where
        F: Future<Output = CheckResult> + Send + 'static,
    {
        for (suspect, mut task) in mem::take(&mut self.slow) {
            match (&mut task).now_or_never() {
                Some(result) => suspects.extend(self.finish(suspect, result)),
                None => _ = self.slow.insert(suspect, task),
            }
        }
        suspects.append(&mut self.waiting);
        while let Some(suspect) = suspects.pop_first() {
            // The running check may have read the object before its latest change.
            if self.slow.contains_key(&suspect) {
                self.waiting.insert(suspect);
                continue;
            }
            let mut task = AbortOnDropHandle::new(tokio::spawn(check(suspect.clone())));
            match timeout(HEAD_START, &mut task).await {
                Ok(result) => suspects.extend(self.finish(suspect, result)),
                Err(_) => _ = self.slow.insert(suspect, task),
            }
        }
    }

    /// Whether every check has succeeded.
    pub(super) fn is_done(&self) -> bool {
        self.waiting.is_empty() && self.slow.is_empty()
    }

    /// Returns the suspects that the check has found, or leaves a failed one to be repeated.
    fn finish(&mut self, suspect: Suspect, result: Result<CheckResult, JoinError>) -> Vec<Suspect> {
        let last_error = self.errors.remove(&suspect);
        let error = match result.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(found) => return found,
            Err(error) => format!("{error:#}"),
        };
        if last_error.as_ref() != Some(&error) {
            warn!(object = ?suspect, error, "cannot repair Docker's state yet");
        }
        self.errors.insert(suspect.clone(), error);
        self.waiting.insert(suspect);
        Vec::new()
    }
}

/// How long a check runs before the next one starts beside it.
const HEAD_START: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use anyhow::bail;
    use parking_lot::Mutex;
    use tokio::time::{Instant, sleep};

    use super::*;

    const HANG: Duration = Duration::from_secs(60);

    fn container(name: &str) -> Suspect {
        Suspect::Container(name.to_owned())
    }

    /// Runs a round, and returns the checks that it has started. A name says what its check does.
    async fn round(rounds: &mut Rounds, suspects: &[Suspect]) -> Vec<String> {
        let started = Mutex::new(Vec::new());
        let check = |suspect| {
            let (Suspect::Network(name)
            | Suspect::Endpoint { name, .. }
            | Suspect::Container(name)) = suspect;
            started.lock().push(name.clone());
            async move {
                if name.contains("hangs") {
                    sleep(HANG).await;
                }
                if name.contains("fails") {
                    bail!("no space left");
                }
                let endpoint =
                    Suspect::Endpoint { network: name.clone(), id: "1".into(), name: "db".into() };
                Ok(Vec::from_iter(name.contains("finds").then_some(endpoint)))
            }
        };
        rounds.run(suspects.iter().cloned().collect(), check).await;
        started.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_check_delays_neither_its_round_nor_the_retries_of_others() {
        let mut rounds = Rounds::default();
        let start = Instant::now();
        let suspects = ["a hangs and fails", "b fails", "c"].map(container);
        assert_eq!(round(&mut rounds, &suspects).await, ["a hangs and fails", "b fails", "c"]);
        assert_eq!(round(&mut rounds, &[]).await, ["b fails"]);
        assert_eq!(start.elapsed(), HEAD_START);

        sleep(HANG).await;
        assert_eq!(round(&mut rounds, &[]).await, ["a hangs and fails", "b fails"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_check_is_repeated_only_for_a_change_during_it() {
        let mut rounds = Rounds::default();
        let suspects = ["a hangs", "b hangs"].map(container);
        round(&mut rounds, &suspects).await;
        assert!(round(&mut rounds, &suspects[1..]).await.is_empty());

        sleep(HANG).await;
        assert_eq!(round(&mut rounds, &[]).await, ["b hangs"]);
        assert!(!rounds.is_done());
        sleep(HANG).await;
        assert!(round(&mut rounds, &[]).await.is_empty());
        assert!(rounds.is_done());
    }

    #[tokio::test(start_paused = true)]
    async fn the_endpoints_of_a_network_precede_the_containers() {
        let mut rounds = Rounds::default();
        let suspects = [container("a"), Suspect::Network("finds".into())];
        assert_eq!(round(&mut rounds, &suspects).await, ["finds", "db", "a"]);

        round(&mut rounds, &[Suspect::Network("hangs and finds".into())]).await;
        sleep(HANG).await;
        assert_eq!(round(&mut rounds, &suspects[..1]).await, ["db", "a"]);
    }
}
