//! Keeps the cluster states with endpoints that were removed since the last poll. The counters may
//! still refer to their addresses.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use gossip::{ClusterState, Endpoint, NodeId};

/// With this many states, the next poll is as early as its rate limit allows.
const POLL_FROM: usize = 4;
/// Beyond this many, the oldest state is dropped, and its endpoints are shown by address.
const MAX_STATES: usize = 32;

/// The saved states, newest first.
#[derive(Debug, Default)]
pub(super) struct EarlierStates(VecDeque<Arc<ClusterState>>);

impl EarlierStates {
    /// Keeps `before` if it has an endpoint on a network of `own` that neither `current` nor a
    /// saved state has.
    pub(super) fn remember(
        &mut self,
        own: NodeId,
        before: &Arc<ClusterState>,
        current: &ClusterState,
    ) {
        let Some(node) = before.nodes.get(&own) else { return };
        let is_needed = |Endpoint { body, .. }: &Endpoint| {
            node.participations.contains(&body.network)
                && !current.endpoints.contains_key(&body.id)
                && !self.0.iter().any(|state| state.endpoints.contains_key(&body.id))
        };
        if before.endpoints.changed(&current.endpoints).any(is_needed) {
            self.0.push_front(before.clone());
            self.0.truncate(MAX_STATES);
        }
    }

    /// The time of the next poll, given the regular time and the earliest allowed one.
    pub(super) fn next_poll(&self, regular: Instant, earliest: Instant) -> Instant {
        if self.0.len() < POLL_FROM { regular } else { earliest }
    }

    pub(super) fn newest_first(&self) -> impl Iterator<Item = Arc<ClusterState>> {
        self.0.iter().cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn churn_advances_the_poll_only_on_own_networks_and_within_the_rate_limit() {
        let [earliest, regular] =
            [1, 15].map(|seconds| Instant::now() + Duration::from_secs(seconds));
        for (host, expected) in [(0, (0, regular)), (1, (MAX_STATES, earliest))] {
            let (mut cluster, mut earlier) = (Cluster::new(2), EarlierStates::default());
            let app = cluster.network(1, "app", "10.0.0.0/24");
            for n in 2..50 {
                let id = cluster.endpoint(1, app, &format!("job{n}"), &format!("10.0.0.{n}"));
                let before = Arc::new(cluster.state.clone());
                cluster.state.endpoints.remove(&id);
                earlier.remember(cluster.node(host), &before, &cluster.state);
            }
            assert_eq!((earlier.0.len(), earlier.next_poll(regular, earliest)), expected);
        }
    }
}
