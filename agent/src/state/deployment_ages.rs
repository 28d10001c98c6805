//! How long each deployment and each history of runs has been unchanged. The cluster state does not
//! hold that time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use gossip::{ClusterState, Deployment, RunHistory};
use parking_lot::Mutex;

/// The revision of each record, by key, and when it was first observed. Only the key of a
/// deployment has a slash.
#[derive(Debug, Default)]
pub(crate) struct DeploymentAges(Mutex<BTreeMap<Vec<u8>, (u64, Instant)>>);

impl DeploymentAges {
    /// The time since the first call with this revision.
    pub(crate) fn observe(&self, deployment: &Deployment, now: Instant) -> Duration {
        let key = Deployment::key_of(&deployment.project, &deployment.service);
        self.age(key, deployment.revision, now)
    }

    /// As [`Self::observe`], for a project's runs.
    pub(crate) fn observe_runs(&self, history: &RunHistory, now: Instant) -> Duration {
        self.age(history.project.as_bytes().to_vec(), history.revision, now)
    }

    fn age(&self, key: Vec<u8>, current: u64, now: Instant) -> Duration {
        let mut seen = self.0.lock();
        let (revision, since) = seen.entry(key).or_insert((current, now));
        if *revision != current {
            *revision = current;
            *since = now;
        }
        now.saturating_duration_since(*since)
    }

    /// Observes all records, so that their ages do not start with the first `status`.
    pub(crate) fn track(&self, state: &ClusterState, now: Instant) {
        for deployment in state.deployments.values() {
            self.observe(deployment, now);
        }
        for history in state.runs.values() {
            self.observe_runs(history, now);
        }
        let mut seen = self.0.lock();
        seen.retain(|key, _| {
            state.deployments.contains_key(key)
                || str::from_utf8(key).is_ok_and(|project| state.runs.contains_key(project))
        });
    }
}
