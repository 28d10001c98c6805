//! The handle through which other tasks read the target and status, trigger a pass, and wait for
//! one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tracing::warn;

use super::{AddedAddresses, ReconcileStatus, Target};

/// A handle to the reconcile loop. It is cheap to clone. It outlives the loop, and the loop of the
/// next membership reuses it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Handle {
    pub(super) wanted: watch::Sender<Option<Arc<Target>>>,
    pub(super) status: watch::Sender<Arc<ReconcileStatus>>,
    pub(super) added: watch::Sender<AddedAddresses>,
    pub(super) read_sandboxes: watch::Sender<BTreeSet<String>>,
    pub(super) resync: Arc<Notify>,
    pub(super) changed: Arc<Notify>,
    pub(super) host_table: Arc<Notify>,
}

impl Handle {
    /// Watches the target, which is published before it is applied. `None` while no loop runs and
    /// before its first pass.
    pub(crate) fn targets(&self) -> watch::Receiver<Option<Arc<Target>>> {
        self.wanted.subscribe()
    }

    /// Waits up to `max_wait` for the first target.
    pub(crate) async fn wait_for_target(&self, max_wait: Duration) -> Option<Arc<Target>> {
        let mut wanted = self.targets();
        let known = timeout(max_wait, wanted.wait_for(Option::is_some)).await;
        known.ok()?.ok()?.clone()
    }

    /// The result of the last pass.
    pub(crate) fn status(&self) -> Arc<ReconcileStatus> {
        self.status.borrow().clone()
    }

    /// Watches the addresses that containers added. Only a change of the floating ones wakes the
    /// receiver.
    pub(crate) fn added_addresses(&self) -> watch::Receiver<AddedAddresses> {
        self.added.subscribe()
    }

    /// The sandboxes that passes have read since the last call. A change of a sandbox's interfaces
    /// causes such a read, unless the sandbox is in backoff. Only one task may call this.
    pub(crate) fn take_read_sandboxes(&self) -> BTreeSet<String> {
        self.read_sandboxes.send_replace(BTreeSet::new())
    }

    /// Watches the result of each pass.
    pub(crate) fn statuses(&self) -> watch::Receiver<Arc<ReconcileStatus>> {
        self.status.subscribe()
    }

    /// Waits until a pass has rewritten the host's nftables table, or has tried to, since the last
    /// call. Only one task may wait.
    pub(crate) async fn host_table_written(&self) {
        self.host_table.notified().await;
    }

    /// Triggers a pass, even if the desired state is unchanged.
    pub(crate) fn force_pass(&self) {
        self.resync.notify_one();
    }

    /// Recomputes the desired state after a host-local change, and applies it if it differs.
    pub(crate) fn change(&self) {
        self.changed.notify_one();
    }

    /// Like [`force_pass`](Self::force_pass), and waits up to `max_wait` for a pass that began
    /// after this call.
    pub(crate) async fn force_pass_and_wait(&self, max_wait: Duration) {
        self.passed(&self.resync, max_wait).await;
    }

    /// Like [`change`](Self::change), and waits up to `max_wait` for a pass that began after this
    /// call.
    pub(crate) async fn settled(&self, max_wait: Duration) {
        self.passed(&self.changed, max_wait).await;
    }

    async fn passed(&self, wake: &Notify, max_wait: Duration) {
        let before = self.status.borrow().begun;
        wake.notify_one();
        let mut passes = self.status.subscribe();
        let later = passes.wait_for(|status| status.ended > before);
        if timeout(max_wait, later).await.is_err() {
            warn!("timed out waiting for a reconcile pass");
        }
    }
}
