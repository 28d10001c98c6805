//! Keeps closed connections from filling the host's conntrack table.

use std::time::Duration;

use overlay::kernel::adapt_time_wait;
use tokio::time::sleep;
use tracing::trace;

/// Runs for the life of a membership.
pub(crate) async fn run() -> anyhow::Result<()> {
    loop {
        if let Err(error) = adapt_time_wait() {
            trace!(%error, "cannot adapt conntrack's timeout for closed connections");
        }
        sleep(INTERVAL).await;
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
