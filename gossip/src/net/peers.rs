//! What the connection tasks share: their channels to the actor, and the requests that need a
//! connection to a member.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use types::NodeId;

use super::admission_state::Admissions;
use super::command::{CallError, Command, ConnectRequest, LeaveError, RpcCall, ask};
use super::frame::FrameError;
use super::hello::{DIAL, DialError, MemberHello};
use super::link::Link;
use crate::body::Role;
use crate::members::Members;
use crate::node::{ConnectionId, Refusal, Target, VerifiedPeer};
use crate::record::Record;
use crate::state::ClusterState;
use crate::sync::{SyncReply, SyncRequest};

/// An event that a connection task sends to the actor.
pub(super) enum Event {
    /// A peer pushed records.
    Pushed { from: NodeId, records: Vec<Record> },
    /// An anti-entropy request arrived.
    Asked { from: NodeId, request: SyncRequest, reply: oneshot::Sender<SyncReply> },
    /// An anti-entropy reply arrived, with the peer's wall clock in Unix milliseconds.
    Answered { from: NodeId, reply: SyncReply, unix_ms: u64 },
    /// An anti-entropy request got no reply.
    Failed { to: NodeId },
    /// An agent request or response arrived.
    Heard { from: NodeId },
    /// A connection closed, perhaps with the claim that this node was removed.
    Closed { connection: ConnectionId, says_removed: bool },
}

/// A connection task's access to the running node. Cheap to clone.
#[derive(Clone)]
pub(super) struct Peers(Arc<PeersConfig>);

/// The shared state of [`Peers`].
pub(super) struct PeersConfig {
    pub(super) node: NodeId,
    pub(super) hello: MemberHello,
    pub(super) state: watch::Receiver<Arc<ClusterState>>,
    pub(super) members: watch::Receiver<Arc<Members>>,
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) rpc: mpsc::Sender<RpcCall>,
    pub(super) admissions: Admissions,
}

impl Peers {
    pub(super) fn new(config: PeersConfig) -> Self {
        Self(Arc::new(config))
    }

    pub(super) fn node(&self) -> NodeId {
        self.0.node
    }

    pub(super) fn hello(&self) -> &MemberHello {
        &self.0.hello
    }

    pub(super) fn state(&self) -> Arc<ClusterState> {
        self.0.state.borrow().clone()
    }

    pub(super) fn watch_state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.0.state.clone()
    }

    pub(super) fn members(&self) -> Arc<Members> {
        self.0.members.borrow().clone()
    }

    pub(super) fn admissions(&self) -> &Admissions {
        &self.0.admissions
    }

    pub(super) fn rpc(&self) -> &mpsc::Sender<RpcCall> {
        &self.0.rpc
    }

    /// Sends an event to the actor. The event is dropped if the actor has stopped.
    pub(super) async fn send_event(&self, event: Event) {
        let _ = self.0.events.send(event).await;
    }

    /// A connection to `to`, which is dialled unless the pool has one.
    pub(super) async fn link(&self, to: NodeId) -> Result<Arc<Link>, DialError> {
        self.connect(Target::Member(to)).await
    }

    pub(super) async fn connect(&self, target: Target) -> Result<Arc<Link>, DialError> {
        self.connect_with_timeout(target, DIAL).await
    }

    async fn connect_with_timeout(
        &self,
        target: Target,
        dial_timeout: Duration,
    ) -> Result<Arc<Link>, DialError> {
        let command = |reply| Command::Connect(ConnectRequest { target, dial_timeout, reply });
        ask(&self.0.commands, command).await.unwrap_or(Err(DialError::Stopping))
    }

    /// Offers an incoming connection to the node, which either serves or refuses it. Returns `None`
    /// if gossip has stopped.
    pub(super) async fn accept(
        &self,
        link: Arc<Link>,
        peer: Box<VerifiedPeer>,
    ) -> Option<Result<(), Refusal>> {
        ask(&self.0.commands, |reply| Command::Accept { link, peer, reply }).await
    }
}

/// Sends one request to another node's agent, and waits for the response.
pub(super) async fn call(
    peers: &Peers,
    to: NodeId,
    request: Bytes,
    deadline: Duration,
    dial_timeout: Duration,
) -> Result<Bytes, CallError> {
    let began = Instant::now();
    let mut again = true;
    loop {
        let left = deadline.saturating_sub(began.elapsed());
        let dial = peers.connect_with_timeout(Target::Member(to), dial_timeout);
        let dial = tokio::time::timeout(left, dial).await;
        let link = match dial.map_err(|_| CallError::Deadline { node: to, after: deadline })? {
            Ok(link) => link,
            Err(source) if again => return Err(CallError::Unreachable { node: to, source }),
            // Report a failed redial as `Lost`, because the peer's previous process may have
            // received the request.
            Err(source) => {
                return Err(CallError::Lost { node: to, source: FrameError::lost(source) });
            }
        };
        let left = deadline.saturating_sub(began.elapsed());
        // A full pool may have evicted the connection since it was handed out.
        let was_closed = !link.is_open();
        match link.call(request.clone(), left).await {
            Ok(answer) => {
                peers.send_event(Event::Heard { from: to }).await;
                return Ok(answer);
            }
            Err(_) if began.elapsed() >= deadline => {
                return Err(CallError::Deadline { node: to, after: deadline });
            }
            // Retry once if the connection closed before the peer saw the request.
            Err(_) if again && (was_closed || link.closed_before_delivery()) => again = false,
            Err(source) => return Err(CallError::Lost { node: to, source }),
        }
    }
}

/// Sends this node's own removal to at most `MAX_NOTIFIED` other members, concurrently. Live
/// members are chosen first, and managers before workers. It succeeds if any of them receives
/// the removal, or if there is no other member.
pub(super) async fn announce_departure(
    peers: &Peers,
    before: &ClusterState,
    members: &Members,
    records: Vec<Record>,
) -> Result<(), LeaveError> {
    let mut others: Vec<_> = before.nodes.values().filter(|node| node.id != peers.node()).collect();
    if others.is_empty() {
        return Ok(());
    }
    let alive = |node: NodeId| members.is_alive(node);
    others.sort_by_key(|node| (!alive(node.id), node.role != Role::Manager));
    let mut notifications = JoinSet::new();
    for node in others.into_iter().take(MAX_NOTIFIED) {
        let peers = peers.clone();
        let records = records.clone();
        let role = node.role;
        let node = node.id;
        notifications.spawn(async move {
            let is_delivered = match notify_departure(&peers, node, &records).await {
                Some(is_delivered) => is_delivered,
                None => notify_departure(&peers, node, &records).await.unwrap_or(false),
            };
            is_delivered.then_some(role)
        });
    }
    if is_any_notified(notifications).await { Ok(()) } else { Err(LeaveError::NoMemberNotified) }
}

/// Waits for the notifications, each of which returns the member's role if it succeeds. Once a
/// manager has the removal, the others get only [`DEPARTURE_GRACE`]. A worker does not shorten the
/// wait, because workers often leave together.
async fn is_any_notified(mut notifications: JoinSet<Option<Role>>) -> bool {
    let mut is_notified = false;
    while let Some(ended) = notifications.join_next().await {
        let role = ended.ok().flatten();
        if role == Some(Role::Manager) {
            let _ = tokio::time::timeout(DEPARTURE_GRACE, notifications.join_all()).await;
            return true;
        }
        is_notified |= role.is_some();
    }
    is_notified
}

/// Sends the removal to one member, and returns whether QUIC has acknowledged it. `None` if the
/// connection closed before delivery.
async fn notify_departure(peers: &Peers, node: NodeId, records: &[Record]) -> Option<bool> {
    // A member that already has the removal disconnects this node, which also counts as notified.
    match peers.link(node).await {
        Ok(link) if link.push(records).await.is_ok() || link.says_removed() => Some(true),
        Ok(link) => (!link.closed_before_delivery()).then_some(false),
        Err(error) => Some(matches!(error, DialError::Removed { .. })),
    }
}

/// The maximum number of members that are notified of a departure directly.
const MAX_NOTIFIED: usize = 8;
/// How long a departure waits for the other members once a manager has it.
const DEPARTURE_GRACE: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn a_departure_that_a_manager_has_does_not_wait_for_unreachable_members() {
        let ended = |role: Option<Role>| JoinSet::from_iter([ready(role), ready(None)]);
        assert!(!is_any_notified(ended(None)).await);
        assert!(is_any_notified(ended(Some(Role::Worker))).await);
        let mut notifications = ended(Some(Role::Manager));
        notifications.spawn(pending());
        assert!(is_any_notified(notifications).await);
    }
}
