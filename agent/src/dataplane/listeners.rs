//! Follows the host's servers on privileged TCP ports, so that outbound NAT avoids their ports. The
//! kernel sends no notification of a new listener.

use std::collections::BTreeSet;
use std::time::Duration;

use desired::source_ports::CANDIDATES;
use overlay::kernel::listening_tcp_ports;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use super::reconcile;
use crate::runtime::watches::publish;

/// The [`CANDIDATES`] that have a listener, or all of them if that is unknown.
pub(super) fn read() -> BTreeSet<u16> {
    match listening_tcp_ports() {
        Ok(ports) => ports.range(CANDIDATES).copied().collect(),
        Err(error) => {
            debug!(%error, "cannot list this host's TCP listeners");
            CANDIDATES.collect()
        }
    }
}

/// Runs for the life of a membership.
pub(crate) async fn run(
    listening: watch::Sender<BTreeSet<u16>>,
    reconcile: reconcile::Handle,
) -> anyhow::Result<()> {
    loop {
        let ports = read();
        // A kernel without `sock_diag` looks for its module at each attempt.
        let has_failed_twice = ports.len() == CANDIDATES.len() && ports == *listening.borrow();
        let pause = if has_failed_twice { RETRY_INTERVAL } else { INTERVAL };
        if publish(&listening, ports).is_some() {
            reconcile.change();
        }
        sleep(pause).await;
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
