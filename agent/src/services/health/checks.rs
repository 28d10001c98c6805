//! Runs one task for each endpoint and health check.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gossip::service::{Health, HealthCheck, Probe};
use gossip::{ClusterState, EndpointId};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::exec::{Executors, POLL_INTERVAL};
use super::probe::{Target, probe};
use super::records::Verdicts;
use super::selection::CheckedEndpoint;
use super::state::{HealthState, Verdict, duration};

/// All running checks. Dropping it stops them and their commands.
pub(super) struct Checks {
    running: BTreeMap<EndpointId, Vec<RunningCheck>>,
    shared: CheckContext,
}

/// A check of one endpoint.
struct RunningCheck {
    target: Target,
    check: HealthCheck,
    verdict: watch::Receiver<Option<Verdict>>,
    task: AbortOnDropHandle<()>,
}

/// What all checks share.
#[derive(Clone)]
struct CheckContext {
    /// Notified when a verdict changes.
    changed: Arc<Notify>,
    /// Limits the number of concurrent probes.
    permits: Arc<Semaphore>,
    /// Finds the executor for a command probe.
    executors: Arc<Executors>,
}

impl Checks {
    /// Starts with no checks.
    pub(super) fn new(executors: Executors) -> Self {
        let permits = Arc::new(Semaphore::new(AT_ONCE));
        let shared =
            CheckContext { changed: Arc::default(), permits, executors: Arc::new(executors) };
        Self { running: BTreeMap::new(), shared }
    }

    /// Starts and stops checks to match `wanted`, and leaves unchanged ones running. A new check
    /// starts from the endpoint's health record in `state`.
    pub(super) fn follow(
        &mut self,
        mut wanted: BTreeMap<EndpointId, CheckedEndpoint>,
        state: &ClusterState,
        now_unix_ms: u64,
    ) {
        self.running.retain(|id, _| wanted.contains_key(id));
        for (id, running) in &mut self.running {
            let Some(wanted) = wanted.get_mut(id) else { continue };
            running.retain(|running| {
                running.target == wanted.target
                    && wanted.checks.contains(&running.check)
                    && !running.task.is_finished()
            });
            wanted.checks.retain(|check| !running.iter().any(|running| running.check == *check));
        }
        for (id, wanted) in wanted {
            let known = state.health.get(&id).map(|known| known.health);
            let known = known.or(wanted.serves.then_some(Health::Healthy));
            let age = Duration::from_millis(now_unix_ms.saturating_sub(wanted.started_unix_ms));
            let running = self.running.entry(id).or_default();
            for check in wanted.checks {
                debug!(endpoint = %id.short(), "starting a health check");
                running.push(self.shared.start(wanted.target.clone(), check, age, known));
            }
        }
    }

    /// The worst verdict for each checked endpoint, or `None` while one of its checks has no
    /// verdict yet.
    pub(super) fn verdicts(&self) -> Verdicts {
        let worst = |running: &Vec<RunningCheck>| {
            let verdicts = running.iter().map(|running| running.verdict.borrow().clone());
            let verdicts: Option<Vec<_>> = verdicts.collect();
            verdicts?.into_iter().max_by_key(|verdict| verdict.health)
        };
        self.running.iter().map(|(id, running)| (*id, worst(running))).collect()
    }

    /// Returns when a verdict has changed since the last call. Cancel-safe.
    pub(super) async fn changed(&self) {
        self.shared.changed.notified().await;
    }
}

impl CheckContext {
    fn start(
        &self,
        target: Target,
        check: HealthCheck,
        age: Duration,
        known: Option<Health>,
    ) -> RunningCheck {
        let now = Instant::now();
        let state = HealthState::new(&check, now, age, known.unwrap_or(Health::Starting));
        // Without a known health, publish no verdict if the first probe is already due. Reporting
        // `Starting` could interrupt traffic from a service without a check.
        let has_verdict = known.is_some() || state.due() > now;
        let (verdict_sender, verdict) =
            watch::channel(has_verdict.then(|| state.verdict().clone()));
        let task = follow(self.clone(), target.clone(), check.clone(), state, verdict_sender);
        RunningCheck { target, check, verdict, task: AbortOnDropHandle::new(tokio::spawn(task)) }
    }

    fn publish_verdict(&self, verdict_sender: &watch::Sender<Option<Verdict>>, verdict: &Verdict) {
        let changes = verdict_sender.send_if_modified(|published| {
            let changes =
                published.as_ref().is_none_or(|published| published.health != verdict.health);
            *published = Some(verdict.clone());
            changes
        });
        if changes {
            self.changed.notify_one();
        }
    }
}

/// Probes an endpoint repeatedly, one probe at a time.
async fn follow(
    shared: CheckContext,
    target: Target,
    check: HealthCheck,
    mut state: HealthState,
    verdict_sender: watch::Sender<Option<Verdict>>,
) {
    let mut executor = None;
    while matches!(check.probe, Probe::Exec { .. }) && executor.is_none() {
        match shared.executors.find(target.inside).await {
            Ok(found) => executor = Some(found),
            // No probe can pass without an executor, so report the endpoint as unhealthy at once.
            Err(output) => {
                shared.publish_verdict(
                    &verdict_sender,
                    &Verdict { health: Health::Unhealthy, output },
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
    loop {
        // Probes fail while the container is paused, so the next probe runs as soon as it is
        // unpaused.
        let unpaused = shared.executors.unpaused(target.inside);
        let _ = tokio::time::timeout_at(state.due().into(), unpaused).await;
        if let Some(executor) = &executor {
            executor.ready().await;
        }
        // The semaphore is never closed.
        let Ok(permit) = shared.permits.acquire().await else { return };
        let begun = Instant::now();
        let outcome =
            probe(&target, executor.as_ref(), &check.probe, duration(check.timeout_ms)).await;
        drop(permit);
        state.handle_outcome(begun, Instant::now(), outcome);
        shared.publish_verdict(&verdict_sender, state.verdict());
    }
}

/// The most concurrent probes. Further probes are delayed, and do not fail.
const AT_ONCE: usize = 64;
