//! Keeps closed connections from filling the host's conntrack table.

use std::sync::Arc;
use std::time::Duration;

use overlay::kernel::{SysctlFiles, adapt_time_wait, restore_time_wait};
use tokio::time::sleep;
use tracing::trace;

use super::reconcile::{self, Target};

/// Runs for the life of a membership, and sleeps while the host has no network.
pub(crate) async fn run(reconcile: reconcile::Handle) -> anyhow::Result<()> {
    let mut targets = reconcile.targets();
    // Before the first target, an earlier agent's networks may still have traffic.
    let is_idle = |target: &Option<Arc<Target>>| {
        let intent = target.as_ref().map(|target| &target.desired.intent);
        intent.is_some_and(|intent| intent.networks.is_empty() && intent.physical.is_empty())
    };
    let mut files = SysctlFiles::default();
    loop {
        if is_idle(&targets.borrow()) {
            if let Err(error) = restore_time_wait() {
                trace!(%error, "cannot restore conntrack's timeout for closed connections");
            }
            targets.wait_for(|target| !is_idle(target)).await?;
        }
        if let Err(error) = adapt_time_wait(&mut files) {
            trace!(%error, "cannot adapt conntrack's timeout for closed connections");
        }
        sleep(INTERVAL).await;
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
