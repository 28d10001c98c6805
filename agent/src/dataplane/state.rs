//! The data plane's shared state. It outlives a membership, so that traffic continues while the
//! membership restarts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use desired::Unreachable;
use desired::eviction::DrainDeadlines;
use firewall::FirewallStatus;
use keeper::client::{EarlySockets, KeeperIntent, KeeperStatus};
use overlay::forwarding::HostForwarding;
use overlay::kernel::{Kernel, host_forwarding};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use super::fast_path::FastPathState;
use super::pass_progress::{Activity, PassProgress};
use super::reconcile;
use crate::host::interfaces::InterfaceCache;
use crate::host::routing::RoutingCache;
use crate::runtime::progress::while_progressing;

/// The kernel, and the tasks that program it.
#[derive(Debug)]
pub(crate) struct DataPlaneState {
    pub(crate) kernel: Kernel,
    /// Whether the kernel's WireGuard carries encrypted networks. Otherwise the keeper does.
    pub(crate) wireguard_in_kernel: bool,
    /// The host's interface addresses and IPv6 settings.
    pub(crate) interfaces: InterfaceCache,
    /// The host's IP forwarding settings, at most a second old.
    pub(crate) forwarding: watch::Sender<HostForwarding>,
    /// The host's privileged TCP ports that have a listener, at most a second old.
    pub(crate) listening: watch::Sender<BTreeSet<u16>>,
    /// The host's own routes and policy rules.
    pub(crate) routing: RoutingCache,
    /// The desired state, and the result of the last reconcile pass.
    pub(crate) reconcile: reconcile::Handle,
    /// The eBPF fast path.
    pub(crate) fast_path: Arc<FastPathState>,
    /// What other firewalls on this host do to overlayd's traffic.
    pub(crate) firewall: watch::Sender<Arc<FirewallStatus>>,
}

impl DataPlaneState {
    pub(crate) fn new(kernel: Kernel, wireguard_in_kernel: bool, fast_path: FastPathState) -> Self {
        Self {
            kernel,
            wireguard_in_kernel,
            interfaces: InterfaceCache::default(),
            forwarding: watch::Sender::new(host_forwarding()),
            listening: watch::Sender::new(super::listeners::read()),
            routing: RoutingCache::default(),
            reconcile: reconcile::Handle::default(),
            fast_path: Arc::new(fast_path),
            firewall: watch::Sender::default(),
        }
    }

    /// Returns a function that says whether the reconciler has made progress since its last call.
    pub(crate) fn progress(&self) -> impl FnMut() -> bool + '_ {
        let mut progress = PassProgress::new(self.activity());
        move || progress.has_progressed(Instant::now().into_std(), self.activity())
    }

    fn activity(&self) -> Activity {
        let status = self.reconcile.status();
        Activity {
            begun: status.begun,
            ended: status.ended,
            advanced_at: self.kernel.last_operation().max(status.begun_at),
        }
    }

    /// Waits for a pass that begins after this call, as long as the reconciler makes progress. A
    /// timeout is not an error: a later pass does the work.
    pub(crate) async fn settled(&self) {
        self.wait_for(self.reconcile.settled(Duration::MAX)).await;
    }

    /// As [`settled`](Self::settled), and the pass runs even if the desired state is unchanged.
    pub(crate) async fn force_pass_and_wait(&self) {
        self.wait_for(self.reconcile.force_pass_and_wait(Duration::MAX)).await;
    }

    async fn wait_for(&self, pass: impl Future<Output = ()>) {
        if let Err(after) =
            while_progressing(Instant::now(), MAX_STALL, self.progress(), pass).await
        {
            warn!(%after, "timed out waiting for a reconcile pass");
        }
    }
}

/// Both directions of the link to the keeper, the process that holds DNS sockets, ports and tunnels
/// while no agent runs.
#[derive(Debug, Default)]
pub(crate) struct KeeperState {
    /// What the keeper should hold. `None` until the first reconcile pass.
    pub(crate) intent: watch::Sender<Option<Arc<KeeperIntent>>>,
    /// What the keeper last reported.
    pub(crate) status: watch::Sender<Arc<KeeperStatus>>,
    /// The DNS sockets of starting containers, which the keeper does not have yet.
    pub(crate) early_sockets: EarlySockets,
}

/// This host's own observations of service backends, which no record holds.
#[derive(Debug)]
pub(crate) struct BackendState {
    /// Peers, endpoints and external addresses that this host cannot reach.
    pub(crate) unreachable: watch::Sender<Arc<Unreachable>>,
    /// Draining backends, with the time at which this host closes its last connections to each.
    pub(crate) draining: watch::Sender<Arc<DrainDeadlines>>,
}

impl BackendState {
    /// `unreachable` is what the previous agent on this host had found.
    pub(crate) fn new(unreachable: Unreachable) -> Self {
        Self {
            unreachable: watch::Sender::new(Arc::new(unreachable)),
            draining: watch::Sender::default(),
        }
    }
}

/// How long a request waits for a reconcile pass that makes no [progress](PassProgress).
const MAX_STALL: Duration = Duration::from_secs(5);
