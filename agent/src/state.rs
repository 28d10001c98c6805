//! What every part of a running agent shares: its directories, its place in a cluster, and what it watches.

mod local_node;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use config::Config;
use desired::Unreachable;
use desired::flows::Draining;
use firewall::FirewallStatus;
use gossip::EndpointId;
use gossip::net::Socket;
use keeper::client::{KeeperIntent, KeeperStatus};
use overlay::kernel::Kernel;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use crate::cluster::events::Events;
use crate::cluster::joined::Joined;
use crate::dataplane::reconcile;
use crate::docker_engine::DockerState;
use crate::host::interfaces::Surroundings;
use crate::runtime::supervisor::Supervisor;
use crate::storage::data_dir::DataDir;
use crate::storage::local::LocalStore;

/// A running agent.
#[derive(Debug)]
pub(crate) struct Agent {
    /// As read at start.
    pub(crate) config: Config,
    /// Keys and passport.
    pub(crate) data_dir: Arc<DataDir>,
    /// What only this host knows.
    pub(crate) local: Arc<LocalStore>,
    /// Full names of the running endpoints that this agent disconnected because they were missing from `local`.
    pub(crate) lost_endpoints: watch::Sender<BTreeSet<String>>,
    /// What the host's namespace has beside.
    pub(crate) surroundings: Surroundings,
    /// The data plane.
    pub(crate) kernel: Kernel,
    /// Whether that encrypts networks itself.
    pub(crate) wireguard_in_kernel: bool,
    /// Where this agent stands.
    pub(crate) phase: watch::Sender<Phase>,
    /// What should be there, and whether it is.
    pub(crate) reconcile: reconcile::Handle,
    /// Peers that this node cannot reach through the tunnel now.
    pub(crate) unreachable: watch::Sender<Arc<Unreachable>>,
    /// Backends that leave, and when their last connections from here end.
    pub(crate) draining: watch::Sender<Arc<Draining>>,
    /// What the keeper should hold; `None` until it is known.
    pub(crate) keeper_intent: watch::Sender<Option<Arc<KeeperIntent>>>,
    /// Who holds the sandboxes' DNS sockets.
    pub(crate) keeper: watch::Sender<Arc<KeeperStatus>>,
    /// Why metrics are not served where they should be, if they are not.
    pub(crate) metrics: watch::Sender<Option<String>>,
    /// How other firewalls of this host stand to it.
    pub(crate) firewall: watch::Sender<Arc<FirewallStatus>>,
    /// The Docker integration.
    pub(crate) docker: DockerState,
    /// What happens, for whoever listens.
    pub(crate) events: Events,
    /// This node's UDP port, held from the first moment, with the address it was bound to.
    pub(crate) socket: Mutex<Option<(SocketAddr, Socket)>>,
    /// One attach, detach, join or leave at a time.
    pub(crate) changing: Mutex<()>,
    /// Cancelled when the API answers no more.
    pub(crate) closing: CancellationToken,
    /// Runs the long-lived tasks.
    pub(crate) supervisor: Supervisor,
}

/// Where an agent stands.
#[derive(Clone, Debug)]
pub(crate) enum Phase {
    /// Belongs to a cluster, and is about to go on in it.
    Starting,
    /// Belongs to no cluster.
    Unjoined,
    /// Is being let in.
    Joining,
    /// Belongs to a cluster.
    Joined(Arc<Joined>),
    /// Was put out by others, and has stopped its endpoints.
    Removed {
        /// Who says so.
        by: String,
    },
}

impl Agent {
    /// The running membership.
    ///
    /// # Errors
    /// There is none: says what to do.
    pub(crate) fn joined(&self) -> Result<Arc<Joined>, Failure> {
        match &*self.phase.borrow() {
            Phase::Joined(joined) => Ok(joined.clone()),
            Phase::Unjoined => {
                Err(Failure::conflict("not_joined", "this host belongs to no cluster")
                    .hint("overlayd init, or overlayd join PEER --token TOKEN"))
            }
            Phase::Starting => Err(Failure::unavailable("starting", "the agent is starting")
                .hint("try again in a moment")),
            Phase::Joining => Err(Failure::unavailable("joining", "this host is being let in")
                .hint("overlayd status shows when it is done")),
            Phase::Removed { by } => Err(Failure::conflict(
                "removed",
                format!("this node was removed from its cluster by {by}"),
            )
            .hint("overlayd node leave forgets the old cluster; then join again as a new node")),
        }
    }

    /// Directory of sockets, namespaces and logs.
    pub(crate) fn run_dir(&self) -> &Path {
        &self.config.run_dir
    }

    /// Returns when an endpoint stands in the kernel, its network is carried if that is encrypted, and its sandbox is served names, if one is
    /// given.
    ///
    /// # Errors
    /// It does not within `patience`: says which steps fail.
    pub(crate) async fn stands(
        &self,
        id: EndpointId,
        sandbox: Option<&str>,
        patience: Duration,
    ) -> Result<(), Failure> {
        let (mut passes, mut keeper) = (self.reconcile.statuses(), self.keeper.subscribe());
        let standing = async {
            // each wait ends only with what it waits for, or with the agent
            let placed = passes.wait_for(|status| status.standing.contains(&id)).await.is_ok();
            let served = keeper.wait_for(|status| {
                sandbox.is_none_or(|sandbox| status.serving.contains_key(sandbox))
            });
            placed && served.await.is_ok() && self.carried(id).await
        };
        if matches!(tokio::time::timeout(patience, standing).await, Ok(true)) {
            return Ok(());
        }
        let (passes, keeper) = (self.reconcile.status(), self.keeper.borrow().clone());
        let mut refusal = Failure::unavailable("data_plane", "the endpoint does not come to stand")
            .hint("overlayd status; overlayd plan");
        let troubled = sandbox.and_then(|sandbox| passes.troubled.get(sandbox));
        let troubled = troubled.into_iter().flatten();
        for failed in passes.failed.iter().chain(troubled).chain(&keeper.error) {
            refusal = refusal.because_of(failed);
        }
        Err(refusal)
    }

    /// Returns when the network of an endpoint reaches other hosts, which takes the keeper if that encrypts it. Says whether it came to that.
    async fn carried(&self, id: EndpointId) -> bool {
        let Ok(joined) = self.joined() else { return false };
        let state = joined.state();
        let network = state.endpoints.get(&id).and_then(|on| state.networks.get(&on.body.network));
        let network = network.filter(|network| network.body.encrypted && !self.wireguard_in_kernel);
        let Some(network) = network else { return true };
        let mut keeper = self.keeper.subscribe();
        keeper.wait_for(|status| status.carried.contains(&network.body.vni)).await.is_ok()
    }
}
