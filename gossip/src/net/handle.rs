//! [`Handle`]: the agent's interface to a running gossip task.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use types::{ClusterId, NodeId};

use super::admission_state::Admissions;
use super::command::{ApproveError, CallError, Command, LeaveError, PendingJoin, admit, ask};
use super::hello::{DIAL, DialError};
use super::link::MAX_CALL;
use super::path_probe::{PathProbe, ProbePort};
use super::peers::{self, Peers};
use super::snapshot::Snapshot;
use crate::body::{AdmissionMethod, Role};
use crate::keys::{NodeKey, PublicKey, SealPublicKey};
use crate::members::{MemberState, Members};
use crate::node::{AdmitError, JoinBundle, Target, Write, WriteError};
use crate::record::Draft;
use crate::replica::{EmptyLog, OwnLog, RecoverError};
use crate::state::ClusterState;
use crate::sync::rounds::SyncTimes;
use crate::trust::JoinCode;

/// A handle to a running gossip task. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    pub(super) node: NodeId,
    pub(super) cluster: ClusterId,
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) state: watch::Receiver<Arc<ClusterState>>,
    pub(super) members: watch::Receiver<Arc<Members>>,
    pub(super) comparisons: watch::Receiver<Arc<Members>>,
    pub(super) removed: watch::Receiver<Option<String>>,
    pub(super) own_log: watch::Receiver<OwnLog>,
    pub(super) provisional: watch::Receiver<bool>,
    pub(super) caught_up: watch::Receiver<SyncTimes>,
    /// The address in use for each member that has been heard.
    pub(super) paths: watch::Receiver<BTreeMap<NodeId, SocketAddr>>,
    pub(super) peers: Peers,
    pub(super) admissions: Admissions,
    pub(super) probes: Arc<ProbePort>,
    pub(super) is_disk_full: Arc<AtomicBool>,
}

impl Handle {
    /// This node.
    pub fn id(&self) -> NodeId {
        self.node
    }

    /// Its cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Whether the last commit failed for lack of disk space.
    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed)
    }

    /// Watches the cluster state.
    pub fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.clone()
    }

    /// Watches the status of the other members. `last_heard`, `clock_ahead_ms` and `equal` are
    /// updated without waking the watchers.
    pub fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.members.clone()
    }

    /// As [`members`](Self::members), but also wakes its watchers when `equal` or the state has
    /// changed.
    pub fn comparisons(&self) -> watch::Receiver<Arc<Members>> {
        self.comparisons.clone()
    }

    /// Compares digests with all members much faster than usual, until the future is dropped. It
    /// never resolves.
    pub async fn compare_with_all(&self) {
        while self.commands.send(Command::ExpediteSweep).await.is_ok() {
            tokio::time::sleep(ASK_AGAIN).await;
        }
        std::future::pending().await
    }

    /// The cause of this node's removal, usually the removers' names; `None` while it is a member.
    pub fn removed(&self) -> watch::Receiver<Option<String>> {
        self.removed.clone()
    }

    /// Watches the status of this node's own log. Nothing is signed while it is being fetched from
    /// peers.
    pub fn own_log(&self) -> watch::Receiver<OwnLog> {
        self.own_log.clone()
    }

    /// Watches whether the state includes [provisional records](crate::ProvisionalRecords).
    pub fn provisional(&self) -> watch::Receiver<bool> {
        self.provisional.clone()
    }

    /// Makes [`write`](Self::write) keep the records of this host's endpoints as provisional ones,
    /// until they are [signed](Self::sign_provisional). Returns `false` if this node is not waiting
    /// for a peer to confirm its log, or if its database is known to be lost or old.
    pub async fn begin_provisional(&self) -> bool {
        self.ask(|reply| Command::BeginProvisional { reply }).await.unwrap_or(false)
    }

    /// Moves the provisional records to this node's log. Call it only after the log is confirmed.
    /// Every state that is published during the move includes the records.
    ///
    /// # Errors
    /// The write fails. The records are discarded, unless gossip has stopped or the disk is full.
    pub async fn sign_provisional(&self) -> Result<Arc<ClusterState>, WriteError> {
        self.ask(|reply| Command::SignProvisional { reply }).await.unwrap_or(Err(WriteError::Ended))
    }

    /// Waits until the state includes all records that `node` had at `since` or at a later time.
    /// Waits indefinitely if `node` does not respond.
    pub async fn caught_up_with(&self, node: NodeId, since: Option<Instant>) {
        let mut caught_up = self.caught_up.clone();
        loop {
            self.sync_now(node).await;
            // The wait also ends if gossip stops. A request may be lost, so it is repeated after a
            // timeout.
            let known =
                caught_up.wait_for(|known| known.get(&node).is_some_and(|at| Some(*at) >= since));
            if tokio::time::timeout(ASK_AGAIN, known).await.is_ok() {
                return;
            }
        }
    }

    /// Writes to this node's own log. Returns a state that includes the records, once they are
    /// durable and queued for peers.
    ///
    /// # Errors
    /// Nothing was written, unless gossip stopped during the write.
    pub async fn write(&self, drafts: Vec<Draft>) -> Result<Arc<ClusterState>, WriteError> {
        let ask = |reply| Command::Write { write: Write::Drafts(drafts), reply };
        self.ask(ask).await.unwrap_or(Err(WriteError::Ended))
    }

    /// Admits a node. An existing member is unchanged, unless this promotes a worker to manager.
    ///
    /// # Errors
    /// This node is not a manager, the key was removed or demoted, or the record could not be
    /// written.
    pub async fn admit(
        &self,
        key: PublicKey,
        role: Role,
        via: AdmissionMethod,
    ) -> Result<JoinBundle, AdmitError> {
        admit(&self.commands, key, role, via).await
    }

    /// Promotes a member to manager with the recovery key. This works even if no manager is left.
    ///
    /// # Errors
    /// The key is not the recovery key, or `node` is not a member.
    pub async fn recover(&self, key: NodeKey, node: NodeId) -> Result<(), RecoverError> {
        let ask = |reply| Command::Recover { key: Box::new(key), node, reply };
        self.ask(ask).await.unwrap_or(Err(RecoverError::Ended))
    }

    /// Declares this node's disk current, so that writes resume before any peer has confirmed its
    /// log.
    ///
    /// # Errors
    /// The disk holds none of this node's records.
    pub async fn trust_disk(&self) -> Result<(), EmptyLog> {
        // If gossip has stopped, there are no writes to resume.
        self.ask(|reply| Command::TrustDisk { reply }).await.unwrap_or(Ok(()))
    }

    /// A consistent copy of all records and peer addresses; `None` if gossip has stopped.
    pub async fn snapshot(&self) -> Option<Snapshot> {
        self.ask(|reply| Command::Snapshot { reply }).await
    }

    /// Removes a node permanently. This also works while this node waits for peers to confirm its
    /// log, because the removed node may be the only peer.
    ///
    /// # Errors
    /// Nothing was written, unless gossip stopped during the write.
    pub async fn remove(&self, node: NodeId) -> Result<Arc<ClusterState>, WriteError> {
        let ask = |reply| Command::Write { write: Write::Remove(node), reply };
        self.ask(ask).await.unwrap_or(Err(WriteError::Ended))
    }

    /// Permanently demotes a manager to worker. A manager that the recovery key appointed keeps its
    /// role, as the returned state shows.
    ///
    /// # Errors
    /// Nothing was written, unless gossip stopped during the write.
    pub async fn demote(&self, node: NodeId) -> Result<Arc<ClusterState>, WriteError> {
        let ask = |reply| Command::Write { write: Write::Demote(node), reply };
        self.ask(ask).await.unwrap_or(Err(WriteError::Ended))
    }

    /// Removes this node from the cluster and notifies other members. Gossip keeps running until it
    /// is cancelled.
    ///
    /// # Errors
    /// The record was not written, or no other member could be notified.
    pub async fn leave(&self) -> Result<(), LeaveError> {
        // A member ignores this node once it has the removal, so the other records must arrive
        // first. Under steady writes, the comparison may never succeed.
        let _ = tokio::time::timeout(LAST_SYNC_TIMEOUT, self.sync_with_a_member()).await;
        let before = self.state.borrow().clone();
        let members = self.members.borrow().clone();
        let ask = |reply| Command::Leave { reply };
        let written = self.ask(ask).await.unwrap_or(Err(WriteError::Ended));
        let records = written.map_err(LeaveError::Write)?;
        peers::announce_departure(&self.peers, &before, &members, records).await
    }

    /// Waits until another member has the same records as this node, unless all are down.
    async fn sync_with_a_member(&self) {
        let state = self.state.borrow().clone();
        let members = self.members.borrow().clone();
        let candidates = members.0.iter().filter(|(_, member)| member.state != MemberState::Down);
        let is_manager = |id: NodeId| state.managers().any(|manager| manager.id == id);
        let best = candidates.min_by_key(|(id, member)| (member.state, !is_manager(**id)));
        let Some((&peer, _)) = best else { return };
        loop {
            self.sync_now(peer).await;
            tokio::time::sleep(LAST_SYNC_INTERVAL).await;
            let equal = self.comparisons.borrow().0.get(&peer).and_then(|member| member.equal);
            if equal == Some(true) {
                return;
            }
        }
    }

    /// Sends one request to another node's agent, and waits for the response.
    ///
    /// # Errors
    /// There was no response. The node may have executed the request, unless it was unreachable or
    /// the request was too long.
    pub async fn call(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        self.call_with_dial_timeout(to, request, deadline, DIAL).await
    }

    pub(super) async fn call_with_dial_timeout(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
        dial_timeout: Duration,
    ) -> Result<Bytes, CallError> {
        if request.len() > MAX_CALL {
            return Err(CallError::TooLong { len: request.len() });
        }
        peers::call(&self.peers, to, request, deadline, dial_timeout).await
    }

    /// Connects to whichever member is at `address`, so that this node can learn the addresses of
    /// the others.
    ///
    /// # Errors
    /// The address does not respond, or is not a member of this cluster.
    pub async fn meet(&self, address: SocketAddr) -> Result<NodeId, DialError> {
        self.peers.connect(Target::Address(address)).await.map(|link| link.node)
    }

    /// Dials a member at its other addresses. Call it when the address in use has become
    /// unreachable.
    pub async fn dial_other_addresses(&self, node: NodeId) {
        // The result is published through `members`.
        let _ = self.peers.connect(Target::OtherAddresses(node)).await;
    }

    /// Starts replying to path MTU probes, with the MTU of this host's underlay interface.
    pub fn reply_to_path_probes(&self, link_mtu: u32) {
        self.probes.set_link_mtu(link_mtu);
    }

    /// Opens a session of path MTU probes on the path of a member's tunnels; `None` if it has no known
    /// address. `session` must be random.
    pub fn probe_path(&self, node: NodeId, session: [u8; 16]) -> Option<PathProbe> {
        let heard_at = self.paths.borrow().get(&node).copied();
        let in_use = self.members.borrow().0.get(&node).and_then(|member| member.address);
        let state = self.state.borrow().clone();
        let facts = state.nodes.get(&node).and_then(|node| node.facts.as_ref());
        let advertised = facts.into_iter().flat_map(|facts| facts.addresses());
        let tunnel = advertised.chain(state.relay_address(node)).find(|at| Some(at.ip()) == in_use);
        Some(self.probes.open(tunnel.or(heard_at).or(facts.map(|facts| facts.advertise))?, session))
    }

    /// Starts anti-entropy with one node now. [`comparisons`](Self::comparisons) reports when both
    /// nodes have equal records.
    pub async fn sync_now(&self, to: NodeId) {
        // Fails only if gossip has stopped.
        let _ = self.commands.send(Command::SyncWith(to)).await;
    }

    /// Announces another public key for this node's link to the hub, until gossip stops. The
    /// [`state`](Self::state) has it once the record is written.
    pub async fn set_hub_key(&self, key: SealPublicKey) {
        // Fails only if gossip has stopped.
        let _ = self.commands.send(Command::SetHubKey(key)).await;
    }

    /// The join requests that wait for an operator's approval on this manager.
    pub fn pending_joins(&self) -> Vec<PendingJoin> {
        self.admissions.pending()
    }

    /// Approves the join request with this `code`, and admits its node.
    ///
    /// # Errors
    /// No pending request has the code, or the node could not be admitted.
    pub async fn approve(&self, code: &str, role: Role) -> Result<PendingJoin, ApproveError> {
        let code: JoinCode = code.parse().map_err(ApproveError::Parse)?;
        self.admissions.approve(code, role).await
    }

    /// Rejects the join request with this `code`.
    ///
    /// # Errors
    /// No pending request has the code.
    pub async fn reject(&self, code: &str) -> Result<PendingJoin, ApproveError> {
        let code: JoinCode = code.parse().map_err(ApproveError::Parse)?;
        self.admissions.reject(code)
    }

    /// Resolves when gossip has stopped and its database is closed.
    pub async fn stopped(&self) {
        self.commands.closed().await;
    }

    async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        ask(&self.commands, command).await
    }
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Handle({})", self.node.short())
    }
}

/// The interval at which a comparison is requested again.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// How long a node that leaves waits for another member to have its records.
const LAST_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval of the comparisons during that wait.
const LAST_SYNC_INTERVAL: Duration = Duration::from_millis(50);
