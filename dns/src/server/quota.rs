//! Divides the host's capacity for queries and connections among its sandboxes.
//!
//! A sandbox has [`RESERVED`] slots of its own, and borrows further ones from a pool that all
//! sandboxes share. Busy sandboxes can exhaust the pool, but never another sandbox's own slots.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The shared slots for one resource.
#[derive(Debug)]
pub(super) struct Pool {
    per_sandbox: usize,
    shared: Arc<Semaphore>,
}

/// One sandbox's access to a [`Pool`].
#[derive(Clone, Debug)]
pub(super) struct Quota {
    limit: Arc<Semaphore>,
    reserved: Arc<Semaphore>,
    shared: Arc<Semaphore>,
}

/// A slot in use. Dropping it frees the slot.
pub(super) type Slot = [OwnedSemaphorePermit; 2];

impl Pool {
    pub(super) fn new(per_sandbox: usize) -> Self {
        Self { per_sandbox, shared: Arc::new(Semaphore::new(BUSY_SANDBOXES * per_sandbox)) }
    }

    pub(super) fn quota(&self) -> Quota {
        let [limit, reserved] = [self.per_sandbox, RESERVED].map(Semaphore::new).map(Arc::new);
        Quota { limit, reserved, shared: self.shared.clone() }
    }
}

impl Quota {
    /// Takes a slot if one is free.
    pub(super) fn try_acquire(&self) -> Option<Slot> {
        let take = |slots: &Arc<Semaphore>| slots.clone().try_acquire_owned().ok();
        Some([take(&self.limit)?, take(&self.reserved).or_else(|| take(&self.shared))?])
    }

    /// Waits for a slot. Callers get their slots in order of arrival.
    pub(super) async fn acquire(&self) -> Slot {
        let limit = self.limit.clone().acquire_owned().await;
        // cancel-safe: a dropped request takes no permit
        let slot = tokio::select! {
            biased;
            slot = self.reserved.clone().acquire_owned() => slot,
            slot = self.shared.clone().acquire_owned() => slot,
        };
        [limit, slot].map(|permit| permit.expect("the semaphores are never closed"))
    }
}

/// The slots that a sandbox always has.
const RESERVED: usize = 16;
/// The number of sandboxes that can be at their limit together.
const BUSY_SANDBOXES: usize = 4;

#[cfg(test)]
mod tests {
    use std::iter::from_fn;
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn busy_sandboxes_wait_and_leave_capacity_for_others() {
        let pool = Pool::new(100);
        let quotas: Vec<_> = (0..10).map(|_| pool.quota()).collect();
        let mut held: Vec<Vec<Slot>> =
            quotas.iter().map(|quota| from_fn(|| quota.try_acquire()).collect()).collect();
        assert_eq!((held[0].len(), held[9].len()), (100, RESERVED));
        assert!(pool.quota().acquire().now_or_never().is_some());

        let mut waiting = pin!(quotas[9].acquire());
        assert!(waiting.as_mut().now_or_never().is_none());
        held[0].clear();
        assert!(waiting.now_or_never().is_some());
    }
}
