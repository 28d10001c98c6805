//! The handle of a running membership: reads the cluster state, writes records, and converts write
//! failures into API errors.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use allocator::Allocator;
use api::error::{FORKED_HINT, FULL_HINT, Failure, WAITING_HINT};
use codes::ErrorCode;
use desired::Unreachable;
use desired::local::PersistentState;
use desired::path_mtu::MIN_PATH_MTU;
use desired::peer_paths::{NatPath, PlainPeers, through_nat};
use gossip::net::{Handle, WriteError};
use gossip::{
    ClusterId, ClusterState, Draft, Kind, Members, NodeId, OwnLog, PrepareError, SealKey,
};
use overlay::kernel::Kernel;
use tokio::sync::watch;

use super::events::Events;
use super::locks::MemberLocks;
use super::probe_history::ProbeHistory;
use super::tunnels::ProbeReport;
use crate::host::docker_traces::DockerTraces;
use crate::host::own_ports::OwnPorts;
use crate::runtime::gate::Gate;
use crate::runtime::lifetime::MemberLifetime;
use crate::storage::pending_changes::PendingChanges;
use crate::storage::replica_addresses::ReplicaAddressStore;
use crate::storage::space;

/// The underlay interface through which this host reaches its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Underlay {
    /// This host's address on it.
    pub(crate) address: IpAddr,
    /// Its MTU in bytes.
    pub(crate) mtu: u32,
    /// Whether several interfaces are advertised. The source address for each peer then follows the
    /// route to it.
    pub(crate) by_route: bool,
}

impl Underlay {
    /// The underlay as the tunnels see it. With a hub, all paths get the MTU of relayed ones, because
    /// a narrow path turns a network's fast path off.
    pub(crate) fn for_tunnels(self, state: &ClusterState) -> Self {
        if state.hub.is_none() {
            return self;
        }
        let mtu = self.mtu.saturating_sub(desired::hub::OVERHEAD).max(MIN_PATH_MTU);
        Self { mtu, by_route: true, ..self }
    }
}

/// The interface of each member's address behind an advertised VPN, even while that is down.
pub(crate) type VpnPeers = BTreeMap<IpAddr, String>;

/// A running membership: this node's identity in its cluster, and its access to the records.
#[derive(Debug)]
pub(crate) struct Joined {
    /// This node's id.
    pub(crate) id: NodeId,
    pub(crate) cluster: ClusterId,
    /// The preferred address that this node advertises.
    pub(crate) advertise: SocketAddr,
    /// The other advertised addresses, in order of preference.
    pub(crate) other_addresses: Vec<SocketAddr>,
    pub(crate) underlay: Underlay,
    pub(crate) vpn_peers: watch::Sender<VpnPeers>,
    /// See [`overlay::TrustedRoutes::peers`].
    pub(crate) trusted_peers: watch::Sender<BTreeSet<IpAddr>>,
    /// The measured path MTUs.
    pub(crate) path_mtus: watch::Sender<Arc<desired::local::PathMtus>>,
    /// This node's WireGuard private key.
    pub(crate) tunnel_key: watch::Sender<SealKey>,
    /// The private key of its link to the hub.
    pub(crate) hub_key: watch::Sender<SealKey>,
    /// The probe results for each tunnel.
    pub(crate) probes: watch::Sender<Arc<ProbeReport>>,
    /// The recent loss and latency of each tunnel.
    pub(crate) probe_history: watch::Sender<ProbeHistory>,
    /// The records and the peers.
    pub(crate) gossip: Handle,
    /// This node's address allocator.
    pub(crate) allocator: Arc<Allocator>,
    pub(crate) host: HostAccess,
    pub(crate) locks: MemberLocks,
    /// Holds back changes of endpoints after a boot, until a peer has confirmed the disk or this
    /// host serves alone.
    pub(crate) boot_gate: Gate,
    pub(crate) lifetime: MemberLifetime,
}

/// The parts of this host that a member's tasks and RPC handlers read, without access to the whole
/// agent.
#[derive(Debug)]
pub(crate) struct HostAccess {
    pub(crate) kernel: Kernel,
    pub(crate) events: Events,
    pub(crate) pending: PendingChanges,
    pub(crate) replica_addresses: ReplicaAddressStore,
    /// The host-local state.
    pub(crate) local: watch::Receiver<Arc<PersistentState>>,
    pub(crate) unreachable: watch::Receiver<Arc<Unreachable>>,
    /// The configured upstream DNS servers. Empty if the host's resolvers are used.
    pub(crate) dns_upstreams: Vec<SocketAddr>,
    pub(crate) docker_socket: PathBuf,
    pub(crate) docker_traces: DockerTraces,
    pub(crate) shared_directory: PathBuf,
    pub(crate) run_dir: PathBuf,
    pub(crate) api_socket: PathBuf,
    pub(crate) own_ports: OwnPorts,
}

impl Joined {
    /// The current cluster state.
    pub(crate) fn state(&self) -> Arc<ClusterState> {
        self.gossip.state().borrow().clone()
    }

    /// The current SWIM state of the peers.
    pub(crate) fn members(&self) -> Arc<Members> {
        self.gossip.members().borrow().clone()
    }

    /// The members to which this host sends plain VXLAN.
    pub(crate) fn plain_peers(&self) -> PlainPeers {
        PlainPeers::new(&self.state(), self.id, &self.members())
    }

    /// The members to which this host starts its tunnels through the hub. Such a tunnel becomes
    /// direct if the member is behind NAT and starts it without the hub.
    pub(crate) fn relayed_peers(&self) -> BTreeSet<NodeId> {
        let state = self.state();
        let members = self.members();
        let relayed = members.0.iter().filter(|(id, member)| state.is_relayed(**id, member));
        let paths = through_nat(&state, self.id, &members, &self.host.unreachable.borrow());
        relayed.map(|(id, _)| *id).filter(|id| paths.get(id) != Some(&NatPath::Direct)).collect()
    }

    /// The hub whose link connects this host to `peer`, if the cluster has one.
    pub(crate) fn hub_to(&self, peer: NodeId) -> Option<NodeId> {
        let state = self.state();
        Some(state.hub.as_ref()?.between([self.id, peer], &self.host.unreachable.borrow().hubs))
    }

    /// Whether this node may write cluster-wide records.
    pub(crate) fn is_manager(&self) -> bool {
        self.state().is_manager(self.id)
    }

    /// Waits until this node has the same records as some peer, or is the only node. Before that,
    /// missed records arrive in any order.
    pub(crate) async fn caught_up(&self) {
        let mut members = self.gossip.comparisons();
        let caught_up = members.wait_for(|members| {
            let is_alone = self.state().nodes.len() == 1;
            is_alone || members.0.values().any(|member| member.equal == Some(true))
        });
        // If gossip has stopped, the caller's own watches report that.
        drop(caught_up.await);
        // No cluster-wide decision may rest on records that only this host has.
        drop(self.gossip.provisional().wait_for(|is_provisional| !is_provisional).await);
    }

    /// As [`caught_up`](Self::caught_up), and also waits until the state includes those records.
    pub(crate) async fn synced(&self) {
        self.caught_up().await;
        let members = self.members();
        if let Some((peer, _)) = members.0.iter().find(|(_, member)| member.equal == Some(true)) {
            self.gossip.caught_up_with(*peer, None).await;
        }
    }

    /// Whether the records of this host's endpoints are written without a signature, because it
    /// booted while no peer was reachable.
    pub(crate) fn is_provisional(&self) -> bool {
        *self.gossip.provisional().borrow()
    }

    /// Whether this host waits for a peer to confirm its log, or has yet to sign the records that
    /// it wrote meanwhile. It may refuse containers until then.
    pub(crate) fn is_alone(&self) -> bool {
        let is_asking = *self.gossip.own_log().borrow() == OwnLog::Asking;
        is_asking || self.is_provisional()
    }

    /// Writes records to this node's log, durably, and returns the state that includes them.
    ///
    /// # Errors
    /// The write fails, or the membership has stopped. Nothing was written.
    pub(crate) async fn write(&self, drafts: Vec<Draft>) -> Result<Arc<ClusterState>, Failure> {
        // No requester is noted for record kinds that the agent writes on its own. Commands that
        // change health records or pins therefore call `write_for` directly.
        let is_automatic = |kind| kind < Kind::Token as u16 || kind == Kind::PinnedNode as u16;
        if drafts.iter().all(|draft| is_automatic(draft.kind)) {
            return self.gossip.write(drafts).await.map_err(|error| self.refusal(&error));
        }
        self.write_for(self.id, drafts).await
    }

    /// As [`write`](Self::write), and names `requester` in the events of these records.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub(crate) async fn write_for(
        &self,
        requester: NodeId,
        drafts: Vec<Draft>,
    ) -> Result<Arc<ClusterState>, Failure> {
        let records: Vec<_> = drafts.iter().map(|draft| (draft.kind, draft.key.clone())).collect();
        let requests = self.host.events.requests();
        requests.note(&records, requester);
        self.gossip.write(drafts).await.map_err(|error| {
            requests.cancel(&records);
            self.refusal(&error)
        })
    }

    /// Names this node as the requester in the event of a record that does not go through
    /// [`write`](Self::write).
    pub(crate) fn note_request(&self, kind: Kind, key: &[u8]) {
        self.host.events.requests().note(&[(kind as u16, key.to_vec())], self.id);
    }

    /// Whether the database holds none of this node's records: it was lost, or the node has only
    /// just joined.
    pub(crate) fn has_empty_log(&self) -> bool {
        self.state().nodes.get(&self.id).is_none_or(|node| node.facts.is_none())
    }

    /// Lets this node write although no peer has answered.
    ///
    /// # Errors
    /// This node's log is empty.
    pub(crate) async fn trust_disk(&self) -> Result<(), Failure> {
        self.gossip.trust_disk().await.map_err(|error| {
            Failure::conflict(ErrorCode::EmptyLog, "cannot trust this disk")
                .because(&error)
                .hint(EMPTY_LOG_HINT)
        })
    }

    /// As [`not_written`], with the hint that fits an empty log.
    fn refusal(&self, error: &WriteError) -> Failure {
        match error {
            WriteError::Prepare(PrepareError::Asking) if self.has_empty_log() => {
                not_written(error).hint(EMPTY_LOG_HINT)
            }
            _ => not_written(error),
        }
    }

    /// Checks that the membership is still running.
    ///
    /// # Errors
    /// The membership has stopped.
    pub(crate) fn require_running(&self) -> Result<(), Failure> {
        if self.lifetime.gossip_cancel.is_cancelled() { Err(over()) } else { Ok(()) }
    }

    /// Checks that this node may attach and detach endpoints.
    ///
    /// # Errors
    /// It waits for a peer and does not serve alone, or another machine uses its identity.
    pub(crate) fn require_own_log(&self) -> Result<(), Failure> {
        match *self.gossip.own_log().borrow() {
            OwnLog::Current => Ok(()),
            OwnLog::Asking if self.is_provisional() => Ok(()),
            OwnLog::Asking => Err(self.refusal(&WriteError::Prepare(PrepareError::Asking))),
            OwnLog::Contested => Err(Failure::conflict(
                ErrorCode::Forked,
                "two machines are using this node's identity, so it cannot allocate new addresses",
            )
            .hint(FORKED_HINT)),
        }
    }

    /// Checks that this node is a manager. `what` names the operation in the error.
    ///
    /// # Errors
    /// This node is a worker. The hint lists the managers.
    pub(crate) fn require_manager(&self, what: &str) -> Result<(), Failure> {
        if self.is_manager() {
            return Ok(());
        }
        let state = self.state();
        let managers = state.node_names(state.managers().map(|node| node.id));
        Err(Failure::forbidden(
            ErrorCode::NotAManager,
            format!("this node is a worker, and a worker may not {what}"),
        )
        .hint(format!("run it on a manager: {}", managers.join(", "))))
    }
}

/// The hint for [`PrepareError::ChainTooLong`].
pub(crate) const CHAIN_HINT: &str =
    "shorten this manager's chain: run overlayd node promote --recovery-key FILE on it";

/// Converts a failed write into an API error.
pub(crate) fn not_written(error: &WriteError) -> Failure {
    match error {
        WriteError::Removed => Failure::conflict(ErrorCode::Removed, error)
            .hint("run overlayd node leave to discard the old cluster state, then join again as a new node"),
        WriteError::Ended => over(),
        WriteError::DiskFull => Failure::internal(ErrorCode::Disk, error).hint(space::HINT),
        WriteError::Prepare(source @ PrepareError::Asking) => {
            Failure::unavailable(ErrorCode::WaitingForPeer, source).hint(WAITING_HINT)
        }
        WriteError::Prepare(PrepareError::Draft { source, .. }) => {
            Failure::bad_request(ErrorCode::BadRecord, "the data does not fit into a record").because(source)
        }
        WriteError::Prepare(source @ PrepareError::Full { .. }) => {
            Failure::conflict(ErrorCode::ShareUsed, source).hint(FULL_HINT)
        }
        WriteError::Prepare(PrepareError::Level(source)) => requests::levels::upgrade_required(source),
        WriteError::Prepare(source @ PrepareError::Unsupported) => {
            Failure::conflict(ErrorCode::UpgradeRequired, source)
                .hint("upgrade overlayd on this host, or run the command on an upgraded manager")
        }
        WriteError::Prepare(source @ PrepareError::ChainTooLong) => {
            Failure::conflict(ErrorCode::Refused, source).hint(CHAIN_HINT)
        }
        WriteError::Prepare(source) => {
            Failure::unavailable(ErrorCode::NotWritten, "this node cannot write records now")
                .because(source)
                .hint("retry when this node can reach another member: overlayd node ls")
        }
    }
}

/// What to do on a node that waits for a peer and holds none of its own records.
pub(crate) const EMPTY_LOG_HINT: &str = "start another member, or name one: overlayd join ADDRESS; if no other member is left, stop the agent and run overlayd restore FILE";

fn over() -> Failure {
    Failure::unavailable(ErrorCode::Ending, "this node's cluster membership is shutting down")
        .hint("overlayd status")
}
