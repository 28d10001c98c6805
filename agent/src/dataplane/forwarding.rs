//! Follows the host's IP forwarding settings, so that overlayd's restriction ends when other
//! software enables forwarding. [`overlay::forwarding`] has the design.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use overlay::NetnsKey;
use overlay::forwarding::{DROP_COUNTER, ForwardingMode, HostForwarding, INHERITED_FILE};
use overlay::kernel::{Kernel, SysctlFiles, keep_router_advertisements, poll_host_forwarding};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use super::reconcile;

/// Polls the settings, and triggers a reconcile pass when they change. The kernel sends no
/// notification when IPv6 forwarding goes from 2 to 1.
pub(crate) async fn follow(
    forwarding: watch::Sender<HostForwarding>,
    reconcile: reconcile::Handle,
    inherited_marker: PathBuf,
) -> anyhow::Result<()> {
    let mut may_be_marked = true;
    let mut files = SysctlFiles::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let current;
        (current, files) = tokio::task::spawn_blocking(move || (poll(&mut files), files)).await?;
        if may_be_marked
            && ![current.ipv4.mode, current.ipv6.mode].contains(&ForwardingMode::Unrestricted)
        {
            // The settings inherited from release 0.1.0 are no longer in effect, so remove their
            // marker. The error is ignored because the file rarely exists.
            let _ = fs::remove_file(&inherited_marker);
            may_be_marked = false;
        }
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

/// The file that marks the forwarding settings as inherited from release 0.1.0. A reboot removes
/// the file and resets the settings.
pub(crate) fn inherited_marker(run_dir: &Path) -> PathBuf {
    run_dir.join(INHERITED_FILE)
}

/// Creates the marker if release 0.1.0 wrote the host's rules. That release set the sysctls to 1,
/// and their earlier values are unknown. Call it before the first reconcile pass replaces those
/// rules.
pub(crate) async fn detect_inherited(kernel: &Kernel, run_dir: &Path) {
    // If the rules cannot be read, a needless warning is better than a missing one.
    let is_inherited = kernel.drops().await.map_or(true, |drops| {
        let counters: Vec<_> = drops.keys().filter(|(ns, _)| *ns == NetnsKey::Host).collect();
        !counters.is_empty() && counters.iter().all(|(_, name)| name != DROP_COUNTER)
    });
    if is_inherited && let Err(error) = fs::write(inherited_marker(run_dir), "") {
        warn!(%error, "cannot record that the previous release may have enabled IP forwarding");
    }
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
