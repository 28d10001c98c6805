//! What others have of the loop: what it wants, how far it is, and how to wait for it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tracing::warn;

use super::{ReconcileStatus, Target};

/// Cheap to clone. It outlives the loop, and serves the next one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Handle {
    pub(super) wanted: watch::Sender<Option<Arc<Target>>>,
    pub(super) status: watch::Sender<Arc<ReconcileStatus>>,
    pub(super) look: Arc<Notify>,
    pub(super) changed: Arc<Notify>,
}

impl Handle {
    /// What should be there: told before anything of it is done. `None` while no loop runs, or it has only begun.
    pub(crate) fn wanted(&self) -> watch::Receiver<Option<Arc<Target>>> {
        self.wanted.subscribe()
    }

    /// That, as soon as it is known; `None` if it is not by when `patience` is over.
    pub(crate) async fn known(&self, max_wait: Duration) -> Option<Arc<Target>> {
        let mut wanted = self.wanted();
        let known = timeout(max_wait, wanted.wait_for(Option::is_some)).await;
        known.ok()?.ok()?.clone()
    }

    /// The data plane against that, after the last pass.
    pub(crate) fn status(&self) -> Arc<ReconcileStatus> {
        self.status.borrow().clone()
    }

    /// Follows it.
    pub(crate) fn statuses(&self) -> watch::Receiver<Arc<ReconcileStatus>> {
        self.status.subscribe()
    }

    /// Starts a pass, also when nothing seems to have changed.
    pub(crate) fn look(&self) {
        self.look.notify_one();
    }

    /// Starts one if what only this host knows has changed, and other things should be there now.
    pub(crate) fn change(&self) {
        self.changed.notify_one();
    }

    /// Returns when the kernel was looked at in a pass that began after this call, or when `patience` is over.
    pub(crate) async fn looked(&self, max_wait: Duration) {
        self.passed(&self.look, max_wait).await;
    }

    /// Returns when all is made that should be there by now, or when `patience` is over.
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
