//! A complete cluster member without I/O: the [`Replica`], the datagram keys, and every decision
//! about addresses, connections and writes. `net` drives it with QUIC and a database, and a
//! simulator can drive it on a virtual clock.
//!
//! The driver calls one or more `handle_*` methods or makes a request, acts on
//! [`Node::poll_output`] until it returns `None`, and then waits until [`Node::poll_timeout`]. The
//! driver authenticates peers. Time and route look-ups come from its [`Environment`], so equal
//! inputs give equal outputs.
//!
//! No step after [`Node::new`] visits all members: a new state is compared with the previous one,
//! and only the members that differ are handled. With a hub, a change of membership also compares
//! all relay addresses.

mod address_proof;
mod addresses;
mod connections;
mod contacts;
mod dialler;
mod interface;
mod joining;
mod messages;
mod pace;
mod pool;
mod removal;
mod source_checks;
mod writing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{error, info, warn};
use types::{Diff, NodeId};

use self::address_proof::Reviews;
use self::addresses::{PeerAddresses, Routes};
use self::connections::{Message, Waiters};
use self::contacts::Contacts;
use self::dialler::Dialler;
pub use self::interface::{
    AdmitError, CloseReason, ConnectError, ConnectionId, DialId, DialResult, DiskChange,
    Environment, Handshake, JoinBundle, Output, Refusal, RequestId, Target, VerifiedPeer,
    WriteError,
};
use self::pace::Pace;
use self::pool::Pool;
use self::source_checks::SourceChecks;
use self::writing::Writes;
pub use self::writing::{Admission, Write};
use crate::body::{HubLink, NodeFacts};
use crate::keys::{NodeKey, SealKey};
use crate::replica::{EmptyLog, OwnLog, Payload, RecoverError, Replica, ReplicaEvent, Transmit};
use crate::sealed::{KeyAgreement, Sealer};
use crate::state::ClusterState;
use crate::trust::{AdmissionChain, VerifiedChain};

/// The addresses that each peer has proved, the latest first.
pub type ProvedAddresses = imbl::OrdMap<NodeId, Vec<IpAddr>>;

/// What a [`Node`] starts from, beside its replica.
pub struct NodeConfig {
    /// The node's admission chain.
    pub admission_chain: AdmissionChain,
    /// The result of verifying that chain.
    pub verified: VerifiedChain,
    /// The key for SWIM datagrams.
    pub seal: SealKey,
    /// [`SealKey::agree`], except in a simulation.
    pub agree: KeyAgreement,
    /// The node's facts. It writes them to its log, unless the log holds them already. It omits
    /// the link to the hub while there is no hub.
    pub facts: NodeFacts,
    /// Addresses to dial while no connection is open.
    pub contacts: Vec<SocketAddr>,
    /// The proved addresses from the disk.
    pub proved: ProvedAddresses,
    /// Random bytes that no other process uses.
    pub random: [u8; 32],
}

/// One cluster member.
pub struct Node {
    replica: Replica,
    sealer: Sealer,
    hello: VerifiedPeer,
    facts: NodeFacts,
    hub_link: Option<HubLink>,

    /// The published state. It lags behind the store while `pace` is stale.
    state: Arc<ClusterState>,
    pace: Pace,
    /// Members whose change is not published yet.
    changed: BTreeSet<NodeId>,
    /// Whether the result of a comparison is not published yet.
    compared: bool,
    own_log: OwnLog,
    unconfirmed: bool,
    removed: Option<String>,
    /// When this node's admission became invalid, if the node was not removed itself.
    orphaned: Option<Instant>,

    proved: ProvedAddresses,
    addresses: PeerAddresses,
    source_checks: SourceChecks,
    routes: Routes,
    reviews: Reviews,
    contacts: Contacts,
    dialler: Dialler,
    pool: Pool,
    /// The members that are being dialled on demand, and what waits for each connection.
    waiters: BTreeMap<NodeId, Waiters>,
    /// Members that were refused for their protocol level.
    outdated: BTreeSet<NodeId>,

    writes: Writes,
    requests: u64,
    tick_at: Instant,
    outputs: VecDeque<Output>,
}

impl Node {
    /// Starts a member. The proved addresses of the other members are restored before this returns,
    /// so that the data plane never sees them missing after a restart.
    pub fn new(env: &mut dyn Environment, config: NodeConfig, mut replica: Replica) -> Self {
        let NodeConfig { admission_chain, verified, seal, agree, facts, contacts, proved, random } =
            config;
        let now = env.now();
        let me = replica.node();
        let state = replica.state();
        let sealer =
            Sealer::new(verified.cluster, me, seal.clone(), random).with_key_agreement(agree);
        let mut node = Self {
            hello: VerifiedPeer {
                admission_chain,
                verified,
                seal: seal.public(),
                session: sealer.session(),
            },
            sealer,
            hub_link: facts.hub_link,
            facts: NodeFacts { hub_link: facts.hub_link.filter(|_| state.hub.is_some()), ..facts },
            state: state.clone(),
            pace: Pace::default(),
            changed: BTreeSet::new(),
            compared: false,
            own_log: replica.own_log(),
            unconfirmed: replica.is_unconfirmed(),
            removed: removal::own_removal_cause(&state, me),
            orphaned: None,
            replica,
            proved,
            addresses: PeerAddresses::default(),
            source_checks: SourceChecks::default(),
            routes: Routes::default(),
            reviews: Reviews::default(),
            contacts: Contacts::new(now, contacts),
            dialler: Dialler::default(),
            pool: Pool::default(),
            waiters: BTreeMap::new(),
            outdated: BTreeSet::new(),
            writes: Writes::default(),
            requests: 0,
            tick_at: now + TICK,
            outputs: VecDeque::new(),
        };
        for member in state.nodes.values().filter(|member| member.id != me) {
            if let Some(facts) = &member.facts {
                node.recall(env, member.id, facts);
                node.review(env, member.id, facts);
            }
        }
        node.drain_replica(env);
        node.changed.clear();
        node.pace.stale = true;
        node
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.replica.node()
    }

    /// The identity that this node presents in a handshake.
    pub fn hello(&self) -> &VerifiedPeer {
        &self.hello
    }

    /// The replica, for its records and members.
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The state of the last [`Output::State`].
    pub fn state(&self) -> &Arc<ClusterState> {
        &self.state
    }

    /// The addresses that peers have proved.
    pub fn proved(&self) -> &ProvedAddresses {
        &self.proved
    }

    /// The cause of this node's removal, usually the removers' names; `None` while it is a member.
    pub fn removed(&self) -> Option<&str> {
        self.removed.as_deref()
    }

    /// Whether the published state reflects every stored record.
    pub fn is_state_current(&self) -> bool {
        !self.pace.stale
    }

    /// The latest time as of which the published state has all records of `node`. `None` also while
    /// that state is not current.
    pub fn caught_up_with(&self, node: NodeId) -> Option<Instant> {
        self.replica.caught_up().get(&node).copied().filter(|_| self.is_state_current())
    }

    /// The next thing for the driver to do. Also derives the state when that is due, and starts the
    /// next write.
    #[must_use]
    pub fn poll_output(&mut self, env: &mut dyn Environment) -> Option<Output> {
        while self.outputs.is_empty() && self.advance(env) {}
        self.outputs.pop_front()
    }

    /// When [`handle_timeout`](Self::handle_timeout) is next due.
    #[must_use]
    pub fn poll_timeout(&self) -> Instant {
        let timeouts = [self.replica.poll_timeout(), self.pace.timeout(), self.dialler.timeout()];
        timeouts.into_iter().flatten().fold(self.tick_at, Instant::min)
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, env: &mut dyn Environment) {
        let now = env.now();
        if self.replica.poll_timeout().is_some_and(|at| at <= now) {
            self.replica.handle_timeout(now);
        }
        if self.tick_at <= now {
            self.tick_at = now + TICK;
            self.tick(env);
        }
    }

    /// Compares records with `node` now, or after the fetch in progress.
    pub fn sync_with(&mut self, env: &mut dyn Environment, node: NodeId) {
        self.replica.sync_with(env.now(), node);
    }

    /// Replaces the public key of this node's link to the hub, and announces it if there is a hub.
    pub fn set_hub_key(&mut self, key: crate::SealPublicKey) {
        for link in self.hub_link.iter_mut().chain(&mut self.facts.hub_link) {
            link.key = key;
        }
        self.want_own();
    }

    /// See [`Replica::expedite_sweep`].
    pub fn expedite_sweep(&mut self) {
        self.replica.expedite_sweep();
    }

    /// See [`Replica::trust_disk`].
    ///
    /// # Errors
    /// The disk holds none of this node's records.
    pub fn trust_disk(&mut self) -> Result<(), EmptyLog> {
        self.pace.expedite();
        self.replica.trust_disk()
    }

    /// See [`Replica::recover`]. The record is among the next [`Output::Disk`] changes.
    ///
    /// # Errors
    /// `key` is not the recovery key, or `node` is not a member.
    pub fn recover(
        &mut self,
        env: &mut dyn Environment,
        key: &NodeKey,
        node: NodeId,
    ) -> Result<(), RecoverError> {
        self.replica.recover(env.now(), env.unix_ms(), key, node)
    }

    /// Does the most urgent pending work, and returns whether there are outputs. Messages are sent
    /// before the state is derived, because deriving it can be slow.
    fn advance(&mut self, env: &mut dyn Environment) -> bool {
        self.drain_replica(env);
        let now = env.now();
        while let Some((dial, address)) = self.dialler.poll(now) {
            self.outputs.push_back(Output::Dial { dial, address });
        }
        if !self.outputs.is_empty() {
            return true;
        }
        if self.pace.is_due(now) {
            self.follow_state(env);
        } else if !self.changed.is_empty() && !self.pace.stale {
            self.publish_members();
        } else if self.compared && !self.pace.stale {
            self.compared = false;
            self.outputs.push_back(Output::Compared);
        } else {
            self.follow_own_log();
            self.answer_committed();
            self.start_write(env);
        }
        !self.outputs.is_empty()
    }

    fn drain_replica(&mut self, env: &dyn Environment) {
        while let Some(Transmit { to, what }) = self.replica.poll_transmit() {
            match what {
                _ if self.removed.is_some() => {}
                Payload::Swim(packet) => self.send_datagram(env, to, &packet),
                Payload::Push(records) => self.send(env, to, Message::Push(records)),
                Payload::Request(request) => self.send(env, to, Message::Request(request)),
            }
        }
        while let Some(event) = self.replica.poll_event() {
            match event {
                ReplicaEvent::Persist(records) => self.store(DiskChange::Records(records)),
                ReplicaEvent::Forget(keys) => self.store(DiskChange::ForgetRecords(keys)),
                ReplicaEvent::StateChanged => self.pace.stale = true,
                ReplicaEvent::MemberChanged(node) => drop(self.changed.insert(node)),
                ReplicaEvent::Compared(_) => self.compared = true,
            }
        }
    }

    /// Derives the state, reacts to what differs from the published one, and publishes it.
    fn follow_state(&mut self, env: &mut dyn Environment) {
        let begun = env.now();
        let state = self.replica.state();
        let before = std::mem::replace(&mut self.state, state.clone());
        env.derived(&before, &state);
        self.pace.done(begun, env.now(), self.replica.lateness());

        // Include `self.changed`, because the diff misses nodes that joined and left between two
        // derivations.
        let mut nodes = self.changed.clone();
        nodes.extend(before.nodes.changed(&state.nodes).map(|(node, _)| *node));
        nodes.remove(&self.id());
        for node in nodes {
            if facts_of(&before, node) != facts_of(&state, node) {
                self.source_checks.expire(node);
            }
            self.follow_member(node);
            // Disconnect retired nodes too. If this node was offline, it may have missed their
            // removal.
            if state.retired.nodes.contains(&node) {
                self.cut_off(node);
            }
        }
        self.follow_hub(&before);
        self.review_pending(env);
        self.follow_removal(env.now());
        self.readmit(&before);
        if before.removed != state.removed {
            for (node, [was, _]) in before.removed.changed(&state.removed) {
                if was.is_none() {
                    self.cut_off(*node);
                }
            }
        }
        self.outputs.push_back(Output::State(state.clone()));
        if before.level() < state.level() {
            self.close_outdated();
        }
        self.publish_members();
        self.want_own();
        self.contact_members(env);
    }

    fn follow_member(&mut self, node: NodeId) {
        let Some(member) = self.state.nodes.get(&node) else {
            self.sealer.remove_peer(node);
            self.dialler.clear_backoff(node);
            return self.forget_addresses(node);
        };
        if let Some(facts) = member.facts.as_ref().filter(|_| self.sealer.has_peer(node)) {
            self.sealer.set_peer(node, facts.seal);
        }
        self.reviews.request(node);
    }

    fn publish_members(&mut self) {
        let changed = std::mem::take(&mut self.changed);
        self.compared = false;
        self.outputs.push_back(Output::Members(changed.into_iter().collect()));
    }

    /// Publishes the status of this node's own log, and queues the writes that a status change
    /// requires.
    fn follow_own_log(&mut self) {
        let current = self.replica.own_log();
        let before = self.own_log;
        let unconfirmed = self.replica.is_unconfirmed();
        // Report the disk as confirmed only after this node has written a head that covers the
        // records recovered from peers.
        if unconfirmed != self.unconfirmed && (unconfirmed || !self.replica.must_write()) {
            self.unconfirmed = unconfirmed;
            self.outputs.push_back(Output::Unconfirmed(unconfirmed));
        }
        // When the status leaves `Asking`, the agent removes sandboxes without a record. So the
        // state is published first.
        if current == before || (before == OwnLog::Asking && self.pace.stale) {
            return;
        }
        match (before, current) {
            (OwnLog::Asking, _) => {
                if unconfirmed {
                    warn!(
                        "writes resume because the operator trusted this disk; peers receive new records after they have sent their copy of this node's log"
                    );
                } else {
                    info!("this node's log is confirmed by other members; writes resume");
                }
                // Report the head even though the recovered records may not be durable yet. If the
                // disk loses them, the next start fetches them from peers again.
                let head = self.replica.store().log(self.id()).and_then(|log| log.head());
                self.outputs.extend(head.map(|head| Output::OwnHead(head.at())));
            }
            (_, OwnLog::Contested) => {
                error!(
                    "two machines run with this node's identity; address allocation is suspended"
                );
            }
            _ => info!("no other machine uses this node's identity any more"),
        }
        self.own_log = current;
        self.outputs.push_back(Output::OwnLog(current));
        self.want_own();
    }

    /// Runs the periodic work, once a second.
    fn tick(&mut self, env: &dyn Environment) {
        self.routes.clear();
        self.reviews.request_next_multihomed();
        self.review_pending(env);
        self.redial_outdated(env);
        self.follow_removal(env.now());
        self.want_own();
        self.contact_members(env);
        for node in self.addresses.keepalives_due(env.now()) {
            self.replica.keep_alive(node);
        }
    }

    fn store(&mut self, change: DiskChange) {
        self.outputs.push_back(Output::Disk(change));
    }

    fn next_request(&mut self) -> RequestId {
        self.requests += 1;
        RequestId(self.requests)
    }
}

fn facts_of(state: &ClusterState, node: NodeId) -> Option<&NodeFacts> {
    state.nodes.get(&node)?.facts.as_ref()
}

const TICK: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
