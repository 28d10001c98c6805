//! The pool of connections to other members. Connections are dialled on demand and kept while in use, 128 at most.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::Connection;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::debug;
use words::{Backoff, NodeId};

use super::addresses::{ContactKind, PeerAddresses, usable};
use super::admission::Admissions;
use super::command::{CallError, LeaveError, RpcCall};
use super::frame::FrameError;
use super::hello::{self, DONE, DialError, DialOutcome, Hello, REMOVED, VerifiedPeer};
use super::levels;
use super::link::Link;
use super::serve;
use super::socket::Socket;
use super::tls::widen;
use crate::body::{NodeFacts, Role};
use crate::level::Level;
use crate::members::{MemberState, Members};
use crate::record::Record;
use crate::state::ClusterState;
use crate::sync::{SyncReply, SyncRequest};
use crate::trust::MembershipStatus;

/// What the connections tell the actor.
pub(super) enum Event {
    /// A peer proved who it is, at this address and level.
    Connected(Box<VerifiedPeer>, SocketAddr, ContactKind, Level),
    /// A peer was refused, because its level is below the cluster's.
    Outdated(NodeId, Level),
    /// Records came.
    Pushed { from: NodeId, records: Vec<Record> },
    /// A question of anti-entropy came.
    Asked { from: NodeId, request: SyncRequest, reply: oneshot::Sender<SyncReply> },
    /// An answer came, and what the peer's wall clock showed then, in Unix milliseconds.
    Answered { from: NodeId, reply: SyncReply, unix_ms: u64 },
    /// No answer came.
    Failed { to: NodeId },
    /// Something else came.
    Heard { from: NodeId },
    /// A peer claims that these records remove this node. The reply is whether they prove it.
    Removed { by: NodeId, records: Vec<Record>, proved: oneshot::Sender<bool> },
    /// A peer is to be shown what says that these were removed.
    RemovalAsked { of: Vec<NodeId>, reply: oneshot::Sender<Vec<Record>> },
}

/// The connections. Cheap to clone.
#[derive(Clone)]
pub(super) struct Peers(Arc<Inner>);

struct Inner {
    socket: Socket,
    node: NodeId,
    /// What this node says of itself.
    own: NodeFacts,
    hello: Hello,
    state: watch::Receiver<Arc<ClusterState>>,
    members: watch::Receiver<Arc<Members>>,
    events: mpsc::Sender<Event>,
    rpc: mpsc::Sender<RpcCall>,
    admissions: Admissions,
    table: Mutex<Table>,
    dialling: Semaphore,
}

/// What a [`Peers`] is made of.
pub(super) struct PeersConfig {
    pub(super) socket: Socket,
    pub(super) node: NodeId,
    pub(super) own: NodeFacts,
    pub(super) hello: Hello,
    pub(super) state: watch::Receiver<Arc<ClusterState>>,
    pub(super) members: watch::Receiver<Arc<Members>>,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) rpc: mpsc::Sender<RpcCall>,
    pub(super) admissions: Admissions,
}

#[derive(Default)]
struct Table {
    /// The newest last.
    links: BTreeMap<NodeId, Vec<Arc<Link>>>,
    /// One dial at a time for each node.
    dials: BTreeMap<NodeId, Arc<tokio::sync::Mutex<()>>>,
    in_backoff: BTreeMap<NodeId, DialBackoff>,
    places: PeerAddresses,
    stopping: bool,
}

struct DialBackoff {
    until: Instant,
    failures: u32,
}

impl Peers {
    pub(super) fn new(config: PeersConfig) -> Self {
        let PeersConfig { socket, node, own, hello, state, members, events, rpc, admissions } =
            config;
        let (table, dialling) = (Mutex::default(), Semaphore::new(MAX_DIALS));
        Self(Arc::new(Inner {
            socket,
            node,
            own,
            hello,
            state,
            members,
            events,
            rpc,
            admissions,
            table,
            dialling,
        }))
    }

    pub(super) fn node(&self) -> NodeId {
        self.0.node
    }

    pub(super) fn hello(&self) -> &Hello {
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

    /// Tells the actor. It may be gone: then everything ends soon.
    pub(super) async fn tell(&self, event: Event) {
        let _ = self.0.events.send(event).await;
    }

    /// A connection with `to`, made now unless there is one. `urgent`: also if it did not answer a moment ago.
    pub(super) async fn link(&self, to: NodeId, urgent: bool) -> Result<Arc<Link>, DialError> {
        if let Some(link) = self.open_link(to) {
            return Ok(link);
        }
        let turn = self.table().dials.entry(to).or_default().clone();
        let _turn = turn.lock().await;
        if let Some(link) = self.open_link(to) {
            return Ok(link);
        }
        let now = Instant::now();
        if !urgent && self.table().in_backoff.get(&to).is_some_and(|backoff| backoff.until > now) {
            return Err(DialError::InBackoff { node: to });
        }
        let dialled = self.dial_each(&self.ways_to(to), to).await;
        match &dialled {
            Ok(_) => self.clear_backoff(to),
            Err(error) => {
                debug!(node = %to.short(), error = error as &dyn std::error::Error, "dial failed");
                let mut table = self.table();
                let backoff =
                    table.in_backoff.entry(to).or_insert(DialBackoff { until: now, failures: 0 });
                backoff.until = Instant::now() + REDIAL.delay(backoff.failures);
                backoff.failures = backoff.failures.saturating_add(1);
            }
        }
        dialled
    }

    /// The node is heard of again: dial it when needed.
    pub(super) fn clear_backoff(&self, node: NodeId) {
        self.table().in_backoff.remove(&node);
    }

    /// Dials a node at one address after the other, each a moment after the one before, until it answers.
    pub(super) async fn dial_each(
        &self,
        addresses: &[SocketAddr],
        node: NodeId,
    ) -> Result<Arc<Link>, DialError> {
        let mut dialling = JoinSet::new();
        for (address, after) in addresses.iter().copied().zip(0..) {
            let peers = self.clone();
            dialling.spawn(async move {
                sleep(NEXT * after).await;
                peers.dial(address, Some(node)).await
            });
        }
        let mut failed = DialError::NoAddress { node };
        while let Some(dialled) = dialling.join_next().await {
            match dialled {
                Ok(Ok(link)) => return Ok(link),
                Ok(Err(error)) => failed = error,
                Err(_) => {} // only if it panicked
            }
        }
        Err(failed)
    }

    /// Dials an address. Accepts only the node `expected`, or any member if that is `None`.
    pub(super) async fn dial(
        &self,
        address: SocketAddr,
        expected: Option<NodeId>,
    ) -> Result<Arc<Link>, DialError> {
        let _slot = self.0.dialling.acquire().await.map_err(|_| DialError::Stopping)?;
        let (connection, peer) = match hello::dial(&self.0.socket, address, self.hello()).await? {
            DialOutcome::Peer(connection, peer) => (connection, peer),
            DialOutcome::Removed(key, records) => {
                let (by, (sender, proved)) = (key.id(), oneshot::channel());
                self.tell(Event::Removed { by, records, proved: sender }).await;
                return Err(match proved.await {
                    Ok(true) => DialError::Removed { address },
                    _ => DialError::Unproved { address },
                });
            }
        };
        let state = self.state();
        let found = peer.node();
        let refused = if peer.verified.cluster != state.id {
            Some(DialError::OtherCluster { address, found: peer.verified.cluster })
        } else if found == self.0.node {
            Some(DialError::OtherNode { address, expected: expected.unwrap_or(found), found })
        } else if matches!(
            peer.verified.bearer(&state),
            MembershipStatus::Removed | MembershipStatus::TooLate
        ) {
            Some(DialError::PeerRemoved { address, node: found })
        } else {
            None
        };
        if let Some(error) = refused {
            connection.close(hello::REFUSED, b"");
            return Err(error);
        }
        if self.refuses_outdated(&connection, found).await {
            return Err(DialError::PeerOutdated { address });
        }
        let link = self
            .welcome(connection, peer, ContactKind::Dialled)
            .await
            .ok_or(DialError::Stopping)?;
        match expected.filter(|expected| *expected != found) {
            // Another member has the address now. Its connection is kept: hosts that all moved may find each other by no other way.
            Some(expected) => Err(DialError::OtherNode { address, expected, found }),
            None => Ok(link),
        }
    }

    /// Takes a connection into the table, tells the actor, and begins to serve it.
    pub(super) async fn welcome(
        &self,
        connection: Connection,
        peer: Box<VerifiedPeer>,
        how: ContactKind,
    ) -> Option<Arc<Link>> {
        widen(&connection);
        let link = Arc::new(Link::new(connection, &peer));
        self.clear_backoff(link.node);
        if !self.register(link.clone()) {
            link.connection.close(DONE, b"");
            return None;
        }
        if self.state().removed.contains_key(&link.node) {
            // Removed just now: whoever closed its connections did not see this one.
            self.cut_off([link.node]);
            return None;
        }
        // Before anything else that comes from this peer.
        self.tell(Event::Connected(peer, link.address(), how, levels::of(&link.connection))).await;
        serve::begin(self.clone(), link.clone());
        Some(link)
    }

    /// Closes a new connection and tells the actor, if `node` is below the cluster's level.
    pub(super) async fn refuses_outdated(&self, connection: &Connection, node: NodeId) -> bool {
        let cluster = self.state().level();
        let is_outdated = levels::is_outdated(connection, cluster);
        if is_outdated {
            levels::refuse(connection, cluster);
            self.tell(Event::Outdated(node, levels::of(connection))).await;
        }
        is_outdated
    }

    /// Closes the connections that were negotiated below the level of the `cluster`.
    pub(super) fn close_outdated(&self, cluster: Level) {
        for link in self.table().links.values().flatten() {
            if levels::is_outdated(&link.connection, cluster) {
                levels::refuse(&link.connection, cluster);
            }
        }
    }

    /// Whether any connection is open.
    pub(super) fn any_open(&self) -> bool {
        self.table().links.values().flatten().any(|link| link.is_open())
    }

    /// Closes what stands with nodes that were removed.
    pub(super) fn cut_off(&self, removed: impl IntoIterator<Item = NodeId>) {
        let mut table = self.table();
        for node in removed {
            for link in table.links.remove(&node).unwrap_or_default() {
                link.connection.close(REMOVED, b"removed from the cluster");
            }
            table.dials.remove(&node);
            table.in_backoff.remove(&node);
            table.places.forget(node);
        }
    }

    /// Drops a link that ended.
    pub(super) fn ended(&self, link: &Arc<Link>) {
        let mut table = self.table();
        if let Some(links) = table.links.get_mut(&link.node) {
            links.retain(|other| !Arc::ptr_eq(other, link));
            if links.is_empty() {
                table.links.remove(&link.node);
            }
        }
    }

    /// Closes everything; no connection is made any more.
    pub(super) fn stop(&self) {
        self.0.dialling.close();
        let links = {
            let mut table = self.table();
            table.stopping = true;
            std::mem::take(&mut table.links)
        };
        for link in links.into_values().flatten() {
            link.connection.close(DONE, b"stopping");
        }
    }

    /// Where a member is spoken with.
    pub(super) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        let said = self.said_by(node);
        self.table().places.of(Instant::now(), node, &said)
    }

    /// `node` has proved that it speaks from there. Returns where it is spoken with.
    pub(super) fn heard(&self, node: NodeId, from: SocketAddr, how: ContactKind) -> SocketAddr {
        let said = self.said_by(node);
        self.table().places.heard(Instant::now(), node, &said, from, how)
    }

    /// Speaks with a member where it did before a restart: at the first of these that it still says.
    pub(super) fn recall(&self, node: NodeId, proved: &[IpAddr]) {
        let said = self.said_by(node);
        let known = |proved: &IpAddr| said.iter().find(|said| said.ip() == *proved);
        if let Some(address) = proved.iter().find_map(known) {
            self.heard(node, *address, ContactKind::Dialled);
        }
    }

    /// Where to dial a member that is not reached where it is spoken with: at the next of its addresses, and there at last.
    pub(super) fn ways_past(&self, node: NodeId) -> Vec<SocketAddr> {
        let mut ways = self.said_by(node);
        let now = self.table().places.of(Instant::now(), node, &ways);
        if let Some(at) = ways.iter().position(|way| Some(*way) == now) {
            ways.rotate_left(at + 1);
        }
        ways
    }

    /// Where to dial a member: where it says it is, unless it speaks from elsewhere.
    fn ways_to(&self, node: NodeId) -> Vec<SocketAddr> {
        let said = self.said_by(node);
        match self.table().places.of(Instant::now(), node, &said) {
            Some(at) if !said.contains(&at) => vec![at],
            _ => said,
        }
    }

    fn said_by(&self, node: NodeId) -> Vec<SocketAddr> {
        let state = self.state();
        let facts = state.nodes.get(&node).and_then(|node| node.facts.as_ref());
        facts.map(|facts| usable(&self.0.own, facts)).unwrap_or_default()
    }

    fn open_link(&self, to: NodeId) -> Option<Arc<Link>> {
        let table = self.table();
        let link = table.links.get(&to)?.iter().rev().find(|link| link.is_open())?;
        link.touch();
        Some(link.clone())
    }

    /// `false` while stopping. Closes what a newer process of the peer has replaced, what a pair of nodes has too many
    /// of, and the least recently used above the limit.
    fn register(&self, link: Arc<Link>) -> bool {
        let mut table = self.table();
        if table.stopping {
            return false;
        }
        let of_node = table.links.entry(link.node).or_default();
        for old in of_node.iter().filter(|old| old.session != link.session) {
            old.replace();
        }
        of_node.retain(|old| old.session == link.session && old.is_open());
        // Two, when both dialled at once; more only while all are in use.
        if of_node.len() >= MAX_PER_NODE {
            let idle = of_node.iter().position(|old| old.idle_since().is_some());
            if let Some(spare) = idle.or((of_node.len() >= MAX_BUSY_PER_NODE).then_some(0)) {
                of_node.remove(spare).connection.close(DONE, b"");
            }
        }
        of_node.push(link);
        let all = || table.links.values().flatten();
        if all().count() > MAX_LINKS
            && let Some((_, node)) =
                all().filter_map(|link| Some((link.idle_since()?, link.node))).min()
            && let Some(links) = table.links.get_mut(&node)
        {
            for link in links.extract_if(.., |link| link.idle_since().is_some()) {
                link.connection.close(DONE, b"");
            }
            if links.is_empty() {
                table.links.remove(&node);
            }
        }
        true
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Makes one request of the agent's to another node.
pub(super) async fn call(
    peers: &Peers,
    to: NodeId,
    request: Bytes,
    deadline: Duration,
) -> Result<Bytes, CallError> {
    let began = Instant::now();
    let mut again = true;
    loop {
        let left = deadline.saturating_sub(began.elapsed());
        let dial = tokio::time::timeout(left, peers.link(to, true)).await;
        let link = dial.map_err(|_| CallError::Deadline { node: to, after: deadline })?.map_err(
            |source| match again {
                true => CallError::Unreachable { node: to, source },
                // The first attempt may have arrived after all.
                false => CallError::Lost { node: to, source: FrameError::lost(source) },
            },
        )?;
        let left = deadline.saturating_sub(began.elapsed());
        match link.call(request.clone(), left).await {
            Ok(answer) => {
                peers.tell(Event::Heard { from: to }).await;
                return Ok(answer);
            }
            Err(_) if began.elapsed() >= deadline => {
                return Err(CallError::Deadline { node: to, after: deadline });
            }
            // The connection ended without the node having seen the request.
            Err(_) if again && link.missed_it() => again = false,
            Err(source) => return Err(CallError::Lost { node: to, source }),
        }
    }
}

/// Sends this node's own removal to other members, managers first, until enough have it.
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
    let alive = |node: NodeId| {
        members.0.get(&node).is_some_and(|member| member.state == MemberState::Alive)
    };
    others.sort_by_key(|node| (!alive(node.id), node.role != Role::Manager));
    let mut telling = JoinSet::new();
    for node in others.into_iter().take(MAX_TOLD) {
        let (peers, records, node) = (peers.clone(), records.clone(), node.id);
        telling.spawn(async move {
            let first = tell_departure(&peers, node, &records).await;
            match first {
                Some(told) => told,
                None => tell_departure(&peers, node, &records).await.unwrap_or(false),
            }
        });
    }
    // Who heard of it from elsewhere cuts this node off: that counts as well.
    let told = telling.join_all().await.into_iter().any(|told| told);
    if told { Ok(()) } else { Err(LeaveError::NobodyTold) }
}

/// Whether one member has it now; `None` if it closed the connection without having seen it.
async fn tell_departure(peers: &Peers, node: NodeId, records: &[Record]) -> Option<bool> {
    match peers.link(node, true).await {
        Ok(link) if link.push(records).await.is_ok() || link.says_removed() => Some(true),
        Ok(link) => (!link.missed_it()).then_some(false),
        Err(error) => Some(matches!(error, DialError::Removed { .. })),
    }
}

/// Live connections, at most.
const MAX_LINKS: usize = 128;
const MAX_PER_NODE: usize = 2;
const MAX_BUSY_PER_NODE: usize = 4;
/// Dials under way, at most.
const MAX_DIALS: usize = 16;
/// Members that are told of a departure directly.
const MAX_TOLD: usize = 8;
/// From one address of a node to the next (RFC 8305, section 8).
const NEXT: Duration = Duration::from_millis(250);
const REDIAL: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(8) };
