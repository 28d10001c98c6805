//! The event loop that owns the replica, the datagram keys and the database. Other tasks send it commands and events.
//!
//! This node's records are prepared, written to disk and then committed, so none is sent before it is durable. Records of
//! other nodes are written in the background. One write is in flight at a time, and queued writes are batched into the next.

mod address_proof;
mod joining;
mod pace;
mod removal;
mod writing;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};
use words::NodeId;

pub(super) use self::address_proof::trust_addresses;
pub(super) use self::pace::Pace;
pub(super) use self::removal::own_removal_cause;
pub(super) use self::writing::Writes;
use self::writing::{Write, durable};
use super::addresses::ContactKind;
use super::clock::unix_ms;
use super::command::Command;
use super::contacts::Contacts;
use super::disk::{Disk, DiskError};
use super::peers::{Event, Peers};
use super::snapshot::Snapshot;
use super::socket::Socket;
use super::witness::Witness;
use crate::body::NodeFacts;
use crate::members::Members;
use crate::replica::{OwnLog, Payload, Replica, ReplicaEvent, Transmit};
use crate::sealed::{OpenOutcome, Sealer};
use crate::state::ClusterState;
use crate::sync::rounds::SyncTimes;

/// Why gossip stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The disk fails. Whether the last records were written shows at the next start.
    #[error("cannot store the cluster's records")]
    Disk(#[source] DiskError),
}

/// The state of the event loop.
pub(super) struct Actor {
    pub(super) replica: Replica,
    pub(super) sealer: Sealer,
    pub(super) disk: Disk,
    pub(super) socket: Socket,
    pub(super) peers: Peers,
    pub(super) contacts: Contacts,
    /// What this node's facts should be.
    pub(super) facts: NodeFacts,
    /// Addresses that peers proved, the latest first.
    pub(super) proved: BTreeMap<NodeId, Vec<IpAddr>>,
    pub(super) witness: Witness,
    /// Who let this node in, from the first manager downward.
    pub(super) issuers: Vec<NodeId>,
    /// Since when this node is not a member, although it was not removed itself.
    pub(super) orphaned: Option<Instant>,
    pub(super) writes: Writes,
    pub(super) sends: Arc<Semaphore>,
    pub(super) published: Outputs,
    pub(super) pace: Pace,
}

/// The watch channels on which the actor publishes its state.
pub(super) struct Outputs {
    pub(super) state: watch::Sender<Arc<ClusterState>>,
    pub(super) members: watch::Sender<Arc<Members>>,
    pub(super) removed: watch::Sender<Option<String>>,
    pub(super) own_log: watch::Sender<OwnLog>,
    pub(super) caught_up: watch::Sender<SyncTimes>,
}

/// The channels from which the actor receives.
pub(super) struct Inputs {
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) events: mpsc::Receiver<Event>,
    pub(super) datagrams: mpsc::Receiver<(SocketAddr, Bytes)>,
}

impl Actor {
    /// Runs until cancelled, then finishes the write under way and closes the disk.
    pub(super) async fn run(
        mut self,
        mut inputs: Inputs,
        cancel: CancellationToken,
    ) -> Result<(), NetError> {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.follow_state();
        let result = loop {
            // A probe waits for one piece of other work, not for one behind each datagram that came before it.
            self.open_all(&mut inputs.datagrams);
            self.drain();
            self.start_write();
            let timeouts = [self.replica.poll_timeout(), self.pace.timeout()];
            let timeout = timeouts.into_iter().flatten().min();
            let timeout = timeout.unwrap_or_else(|| Instant::now() + TICK);
            tokio::select! {
                () = cancel.cancelled() => break Ok(()),
                // Cancel-safe: a message that is not taken stays.
                Some(command) = inputs.commands.recv() => self.take(command),
                // Cancel-safe: a message that is not taken stays.
                Some(event) = inputs.events.recv() => self.handle(event),
                // Cancel-safe: a message that is not taken stays.
                Some((from, datagram)) = inputs.datagrams.recv() => self.open(from, &datagram),
                // Cancel-safe: the sign stays in its channel.
                writing = durable(&mut self.writes.under_way) => self.commit(writing),
                // Cancel-safe: the reason stays in its channel.
                error = self.disk.failed() => break Err(NetError::Disk(error)),
                // Cancel-safe: it is computed anew each turn.
                () = sleep_until(timeout.into()) => {
                    // A host that was busy finds timeouts and answers at once: whoever has answered was not silent.
                    self.open_all(&mut inputs.datagrams);
                    self.replica.handle_timeout(Instant::now());
                }
                // Cancel-safe: a tick that is not taken comes again.
                _ = tick.tick() => self.tick(),
            }
        };
        if let Some(writing) = self.writes.under_way.take()
            && result.is_ok()
        {
            // It is on its way to the disk: whoever waits may as well be told.
            if writing.done.await.is_ok() {
                self.replica.commit(Instant::now(), writing.records);
                self.drain();
                self.tell(writing.then, &[]);
            }
        }
        self.peers.stop();
        let Self { disk, .. } = self;
        // Closing waits for the disk thread.
        let _ = tokio::task::spawn_blocking(move || drop(disk)).await;
        result
    }

    fn take(&mut self, command: Command) {
        match command {
            Command::Write { drafts, reply } => {
                self.writes.queue.push_back(Write::Drafts(drafts, reply))
            }
            Command::Admit { admission, reply } => {
                self.writes.queue.push_back(Write::Admit(admission, reply));
            }
            Command::Remove { node, reply } => {
                self.writes.queue.push_back(Write::Remove(node, reply))
            }
            Command::Demote { node, reply } => {
                self.writes.queue.push_back(Write::Demote(node, reply));
            }
            Command::Leave { reply } => self.writes.queue.push_back(Write::Leave(reply)),
            Command::Offer { token, reply } => {
                // The asker may have gone.
                let _ = reply.send(self.offer(token));
            }
            Command::Recover { key, node, reply } => {
                let recovered = self.replica.recover(Instant::now(), unix_ms(), &key, node);
                self.drain();
                let written = self.disk.flush();
                tokio::spawn(async move {
                    // if the disk fails, gossip ends and says why; others have the record by then
                    let _ = written.await;
                    let _ = reply.send(recovered);
                });
            }
            Command::TrustDisk { reply } => {
                let trusted = self.replica.trust_disk();
                self.pace.hurry();
                self.drain();
                // The asker may have gone.
                let _ = reply.send(trusted);
            }
            Command::Snapshot { reply } => {
                // The asker may have gone.
                let _ = reply.send(Snapshot::of(self.replica.store(), self.proved.clone()));
            }
            Command::SyncWith(node) => self.replica.sync_with(Instant::now(), node),
        }
    }

    fn handle(&mut self, event: Event) {
        let now = Instant::now();
        match event {
            Event::Connected(peer, address, how, level) => {
                let node = peer.node();
                self.replica.learn(now, unix_ms(), peer.passport);
                if self.replica.is_peer(node) {
                    self.replica.accepted_at(node, level);
                    self.sealer.set_peer(node, peer.seal);
                    self.prove(node, address, how);
                    self.replica.heard_from(now, node);
                }
            }
            Event::Outdated(node, level) => self.replica.refused_at(node, level),
            Event::Pushed { from, records } => {
                self.replica.handle_push(now, unix_ms(), from, records);
            }
            Event::Asked { from, request, reply } => {
                // The asker may have gone.
                let _ = reply.send(self.replica.handle_request(now, from, request));
            }
            Event::Answered { from, reply, unix_ms: theirs } => {
                let ours = unix_ms();
                self.replica.saw_clock(from, theirs.wrapping_sub(ours).cast_signed());
                self.replica.handle_reply(now, ours, from, reply);
            }
            Event::Failed { to } => self.replica.handle_failed(now, to),
            Event::Heard { from } => self.replica.heard_from(now, from),
            Event::Removed { by, records, proved } => {
                // The asker may have gone.
                let _ = proved.send(self.replica.is_removed(now, unix_ms(), by, records));
            }
            Event::RemovalAsked { of, reply } => {
                // The asker may have gone.
                let _ = reply.send(self.removals(&of));
            }
        }
    }

    /// Those that wait now: a stream of them keeps nothing else from being done.
    fn open_all(&mut self, datagrams: &mut mpsc::Receiver<(SocketAddr, Bytes)>) {
        for _ in 0..datagrams.len() {
            let Ok((from, datagram)) = datagrams.try_recv() else { break };
            self.open(from, &datagram);
        }
    }

    fn open(&mut self, from: SocketAddr, datagram: &[u8]) {
        let now = Instant::now();
        match self.sealer.open(now, from, datagram) {
            OpenOutcome::Swim { from: node, payload } => {
                self.prove(node, from, ContactKind::InPassing);
                self.peers.clear_backoff(node);
                self.replica.handle_swim(now, node, &payload);
            }
            OpenOutcome::Reply(datagrams) => {
                for datagram in datagrams {
                    self.socket.send(from, &datagram);
                }
            }
            OpenOutcome::Nothing => {}
        }
    }

    /// Does all that the replica wants.
    fn drain(&mut self) {
        loop {
            while let Some(Transmit { to, what }) = self.replica.poll_transmit() {
                // One who was put out has nothing more to say.
                if self.published.removed.borrow().is_none() {
                    self.transmit(to, what);
                }
            }
            let (mut state, mut members) = (false, false);
            while let Some(event) = self.replica.poll_event() {
                match event {
                    ReplicaEvent::Persist(records) => self.disk.write(records),
                    ReplicaEvent::Forget(keys) => self.disk.forget(keys),
                    ReplicaEvent::StateChanged => state = true,
                    ReplicaEvent::MemberChanged(_) | ReplicaEvent::Compared(_) => members = true,
                }
            }
            self.pace.stale |= state;
            if self.pace.is_due(Instant::now()) {
                self.follow_state();
            } else if members && !self.pace.stale {
                self.published.members.send_replace(self.replica.members());
            } else {
                self.follow_own_log();
                let known = self.replica.caught_up();
                if !Arc::ptr_eq(known, &self.published.caught_up.borrow()) && !self.pace.stale {
                    self.published.caught_up.send_replace(known.clone());
                }
                return;
            }
        }
    }

    /// Shows how this node stands to its own log, and what that calls for.
    fn follow_own_log(&mut self) {
        let (now, before) = (self.replica.own_log(), *self.published.own_log.borrow());
        // A disk stays unconfirmed until its log covers what peers had of it.
        if self.replica.is_unconfirmed() || !self.replica.must_write() {
            self.witness.set_unconfirmed(self.replica.is_unconfirmed());
        }
        // The agent removes sandboxes without a record once the asking ends, so the state is published first.
        if now == before || (before == OwnLog::Asking && self.pace.stale) {
            return;
        }
        let head = self.replica.store().log(self.replica.node()).and_then(|log| log.head());
        match (before, now) {
            (OwnLog::Asking, _) => {
                if self.replica.is_unconfirmed() {
                    warn!(
                        "writes resume because the operator trusted this disk; peers receive new records after they have sent their copy of this node's log"
                    );
                } else {
                    info!("this node's log is confirmed by other members; writes resume");
                }
                // Its records from others are written behind; what the disk lacks is asked for again.
                if let Some(head) = head {
                    self.witness.saw(head.at());
                }
            }
            (_, OwnLog::Contested) => {
                error!(
                    "two machines run with this node's identity; address allocation is suspended"
                );
            }
            _ => info!("no other machine uses this node's identity any more"),
        }
        self.published.own_log.send_replace(now);
        self.want_own();
    }

    fn transmit(&mut self, to: NodeId, what: Payload) {
        let (request, records) = match what {
            Payload::Swim(packet) => {
                let address = self.peers.address_of(to);
                if let Some((address, sealed)) = address.zip(self.sealer.seal(to, &packet)) {
                    self.socket.send(address, &sealed);
                }
                return;
            }
            Payload::Request(request) => (Some(request), Vec::new()),
            Payload::Push(records) => (None, records),
        };
        let Ok(place) = self.sends.clone().try_acquire_owned() else {
            debug!(node = %to.short(), "too many sends in flight; message dropped");
            if request.is_some() {
                self.replica.handle_failed(Instant::now(), to);
            }
            return;
        };
        let peers = self.peers.clone();
        tokio::spawn(async move {
            let _place = place;
            let link = peers.link(to, false).await;
            match (link, request) {
                (Ok(link), Some(request)) => {
                    let event = match link.sync(&request).await {
                        Ok((reply, unix_ms)) => Event::Answered { from: to, reply, unix_ms },
                        Err(_) => Event::Failed { to },
                    };
                    peers.tell(event).await;
                }
                (Err(_), Some(_)) => peers.tell(Event::Failed { to }).await,
                (Ok(link), None) => {
                    if let Err(error) = link.push(&records).await {
                        let error = &error as &dyn std::error::Error;
                        debug!(node = %to.short(), error, "push failed");
                    }
                }
                // Anti-entropy will bring it.
                (Err(_), None) => {}
            }
        });
    }

    /// Shows a new state and follows it.
    fn follow_state(&mut self) {
        let begun = Instant::now();
        let state = self.replica.state();
        self.pace.done(begun, Instant::now(), self.replica.lateness());
        let me = self.replica.node();
        for node in state.nodes.values().filter(|node| node.id != me) {
            if let Some(facts) = &node.facts {
                self.sealer.set_peer(node.id, facts.seal);
            }
        }
        let gone: Vec<_> =
            self.sealer.peers().filter(|node| !state.nodes.contains_key(node)).collect();
        for node in gone {
            self.sealer.remove_peer(node);
            self.disk.forget_addresses(node);
            self.proved.remove(&node);
        }
        let proved: Vec<_> = self.proved.keys().copied().collect();
        for node in proved {
            self.trust_addresses(&state, node);
        }
        self.follow_removal(&state);
        self.readmit(&state);
        self.peers.cut_off(state.removed.keys().copied());
        let level = state.level();
        if self.published.state.send_replace(state).level() < level {
            self.peers.close_outdated(level);
        }
        self.published.members.send_replace(self.replica.members());
        self.want_own();
        self.seek();
    }

    /// Once a second: what no event calls for.
    fn tick(&mut self) {
        let members = self.replica.members();
        for (node, _) in members.0.iter().filter(|(_, member)| member.outdated.is_some()) {
            // Only a handshake shows that it was upgraded.
            let (peers, node) = (self.peers.clone(), *node);
            tokio::spawn(async move { drop(peers.link(node, false).await) });
        }
        // Times of last contact move on without being news.
        self.published.members.send_if_modified(|shown| {
            *shown = members;
            false
        });
        let state = self.published.state.borrow().clone();
        self.follow_removal(&state);
        self.want_own();
        self.seek();
    }
}

const TICK: Duration = Duration::from_secs(1);
