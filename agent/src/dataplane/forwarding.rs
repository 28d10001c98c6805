//! Follows the host's IP forwarding settings, so that overlayd's restriction ends when other
//! software enables forwarding. [`overlay::forwarding`] has the design.

use std::time::Duration;

use overlay::forwarding::{ForwardingMode, HostForwarding};
use overlay::kernel::{SysctlFiles, keep_router_advertisements, poll_host_forwarding};
use tokio::sync::watch;
use tracing::{debug, info};

use super::reconcile;

/// Polls the settings, and triggers a reconcile pass when they change. The kernel sends no
/// notification when IPv6 forwarding goes from 2 to 1.
pub(crate) async fn follow(
    forwarding: watch::Sender<HostForwarding>,
    reconcile: reconcile::Handle,
) -> anyhow::Result<()> {
    let mut files = SysctlFiles::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let current;
        (current, files) = tokio::task::spawn_blocking(move || (poll(&mut files), files)).await?;
        if *forwarding.borrow() != current {
            info!(ipv4 = ?current.ipv4.mode, ipv6 = ?current.ipv6.mode, "the host's IP forwarding settings changed");
            forwarding.send_replace(current);
            reconcile.change();
        }
    }
}

/// Reads the settings. While only overlayd needs IPv6 forwarding, it also keeps router
/// advertisements working on interfaces that are new or whose sysctls were reset.
fn poll(files: &mut SysctlFiles) -> HostForwarding {
    let current = poll_host_forwarding(files);
    if current.ipv6.mode == ForwardingMode::OverlayOnly
        && let Err(error) = keep_router_advertisements(files)
    {
        debug!(%error, "cannot keep accepting router advertisements");
    }
    current
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
