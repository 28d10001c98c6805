//! How long each deployment has been unchanged. The cluster state does not hold that time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use gossip::{ClusterState, Deployment};
use parking_lot::Mutex;

/// The revision of each deployment, by key, and when it was first observed.
#[derive(Debug, Default)]
pub(crate) struct DeploymentAges(Mutex<BTreeMap<Vec<u8>, (u64, Instant)>>);

impl DeploymentAges {
    /// The time since the first call with this revision.
    pub(crate) fn observe(&self, deployment: &Deployment, now: Instant) -> Duration {
        let mut seen = self.0.lock();
        let key = Deployment::key_of(&deployment.project, &deployment.service);
        let (revision, since) = seen.entry(key).or_insert((deployment.revision, now));
        if *revision != deployment.revision {
            *revision = deployment.revision;
            *since = now;
        }
        now.saturating_duration_since(*since)
    }

    /// Observes all deployments, so that their ages do not start with the first `status`.
    pub(crate) fn track(&self, state: &ClusterState, now: Instant) {
        for deployment in state.deployments.values() {
            self.observe(deployment, now);
        }
        let mut seen = self.0.lock();
        seen.retain(|key, _| state.deployments.contains_key(key));
    }
}
