//! The rule that keeps enough replicas of a service with data healthy while others are stopped.

/// The limit on the unavailable replicas of a replicated service with data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quorum {
    /// The number of replicas that should run.
    pub(crate) replicas: usize,
    /// How many may be missing, unhealthy or stopped at a time. 0 is no limit.
    pub(crate) parallelism: usize,
}

impl Quorum {
    /// The limit of a service with data, unless it has a single replica.
    pub(crate) fn new(replicas: usize, parallelism: usize, is_ignored: bool) -> Option<Self> {
        let parallelism = if is_ignored { 0 } else { parallelism };
        (replicas >= 2).then_some(Self { replicas, parallelism })
    }

    /// How many of the `healthy` replicas may stop.
    pub(crate) fn may_stop(self, healthy: usize) -> usize {
        if self.parallelism == 0 {
            return usize::MAX;
        }
        self.parallelism.saturating_sub(self.replicas.saturating_sub(healthy))
    }
}
