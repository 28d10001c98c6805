//! The event loop that owns the [`Node`] and the database. It passes commands, datagrams and
//! connection events to the node, and carries out the node's outputs. It decides nothing itself.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use types::NodeId;

use super::clock::unix_ms;
use super::command::{Command, ConnectRequest};
use super::disk::{Disk, DiskError};
use super::hello::{self, DIAL, DONE, DialError, DialOutcome, Hello};
use super::host::Host;
use super::link::Link;
use super::peers::{Event, Peers};
use super::provisional::ProvisionalLog;
use super::serve;
use super::snapshot::Snapshot;
use super::socket::Socket;
use super::tls::widen;
use super::witness::Witness;
use crate::members::Members;
use crate::node::{
    AdmitError, ConnectError, ConnectionId, DialId, DialResult, DiskChange, JoinBundle, Node,
    Output, RequestId, Write, WriteError,
};
use crate::record::Record;
use crate::replica::OwnLog;
use crate::state::ClusterState;
use crate::sync::SyncRequest;
use crate::sync::rounds::SyncTimes;

/// Why gossip stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The database failed. The last records may or may not be durable.
    #[error("cannot store the cluster's records")]
    Disk(#[source] DiskError),
}

/// The state of the event loop.
pub(super) struct Actor {
    node: Node,
    host: Host,
    disk: Disk,
    /// Resolves when the node's write in flight is durable, or the disk is full.
    flush: Option<oneshot::Receiver<bool>>,
    socket: Socket,
    peers: Peers,
    witness: Witness,
    provisional: ProvisionalLog,
    published: Outputs,
    callers: Callers,
    dials: JoinSet<(DialId, Result<DialOutcome, DialError>)>,
    running_dials: BTreeMap<DialId, AbortHandle>,
    /// The error of the last failed dial, to report to the request that waited for it.
    dial_error: Option<DialError>,
    sends: Arc<Semaphore>,
}

/// The watch channels on which the actor publishes its state.
pub(super) struct Outputs {
    pub(super) state: watch::Sender<Arc<ClusterState>>,
    pub(super) members: watch::Sender<Arc<Members>>,
    pub(super) comparisons: watch::Sender<Arc<Members>>,
    pub(super) removed: watch::Sender<Option<String>>,
    pub(super) own_log: watch::Sender<OwnLog>,
    pub(super) provisional: watch::Sender<bool>,
    pub(super) caught_up: watch::Sender<SyncTimes>,
    pub(super) paths: watch::Sender<BTreeMap<NodeId, SocketAddr>>,
}

/// The channels from which the actor receives.
pub(super) struct Inputs {
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) events: mpsc::Receiver<Event>,
    pub(super) datagrams: mpsc::Receiver<(SocketAddr, Bytes)>,
}

type Reply<T, E> = oneshot::Sender<Result<T, E>>;

/// The callers that wait for the node's answers.
#[derive(Default)]
struct Callers {
    written: BTreeMap<RequestId, Reply<Arc<ClusterState>, WriteError>>,
    admitted: BTreeMap<RequestId, Reply<JoinBundle, AdmitError>>,
    left: BTreeMap<RequestId, Reply<Vec<Record>, WriteError>>,
    connected: BTreeMap<RequestId, ConnectRequest>,
}

impl Actor {
    pub(super) fn new(
        node: Node,
        disk: Disk,
        socket: Socket,
        peers: Peers,
        witness: Witness,
        provisional: ProvisionalLog,
        published: Outputs,
    ) -> Self {
        Self {
            node,
            host: Host::default(),
            disk,
            flush: None,
            socket,
            peers,
            witness,
            provisional,
            published,
            callers: Callers::default(),
            dials: JoinSet::new(),
            running_dials: BTreeMap::new(),
            dial_error: None,
            sends: Arc::new(Semaphore::new(MAX_SENDS)),
        }
    }

    /// Runs until cancelled, then finishes the write in flight and closes the disk.
    pub(super) async fn run(
        mut self,
        mut inputs: Inputs,
        cancel: CancellationToken,
    ) -> Result<(), NetError> {
        let mut refresh = interval(REFRESH);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut disk_retry = interval(DISK_RETRY);
        disk_retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let result = loop {
            // Drain the queued datagrams first, so that a probe waits for at most one other piece
            // of work.
            self.open_all(&mut inputs.datagrams);
            self.pump();
            let is_disk_full = self.disk.is_full.load(Ordering::Relaxed);
            let timeout = self.node.poll_timeout();
            tokio::select! {
                () = cancel.cancelled() => break Ok(()),
                // Cancel-safe: an unreceived message stays queued.
                Some(command) = inputs.commands.recv() => self.take(command),
                // Cancel-safe: an unreceived message stays queued.
                Some(event) = inputs.events.recv() => self.handle(event),
                // Cancel-safe: an unreceived message stays queued.
                Some((from, datagram)) = inputs.datagrams.recv() => {
                    self.node.handle_datagram(&mut self.host, from, &datagram);
                }
                // Cancel-safe: an unreceived result stays in the set. A cancelled dial has none.
                Some(ended) = self.dials.join_next() => {
                    if let Ok((dial, outcome)) = ended {
                        self.dialled(dial, outcome);
                    }
                }
                // Cancel-safe: the signal stays in its channel.
                is_durable = flushed(&mut self.flush) => if is_durable {
                    self.node.handle_flushed(&mut self.host);
                } else {
                    self.node.handle_disk_full();
                },
                // Cancel-safe: no tick is consumed unless this branch runs. There is no retry
                // during a write, because it could store records that the node then abandons.
                _ = disk_retry.tick(), if is_disk_full && self.flush.is_none() => {
                    drop(self.disk.flush());
                }
                // Cancel-safe: the reason stays in its channel.
                error = self.disk.failed() => break Err(NetError::Disk(error)),
                // Cancel-safe: the deadline is recomputed in each iteration.
                () = sleep_until(timeout.into()) => {
                    // On a busy host, replies may be queued when a timeout fires. Handle them
                    // first, so that a member that has replied is not suspected.
                    self.open_all(&mut inputs.datagrams);
                    self.node.handle_timeout(&mut self.host);
                }
                // Cancel-safe: no tick is consumed unless this branch runs.
                _ = refresh.tick() => {
                    self.publish_members(false, false);
                    self.cancel_abandoned_connects();
                }
            }
        };
        self.node.stop_writing();
        if let Some(flush) = self.flush.take()
            && result.is_ok()
            && flush.await == Ok(true)
        {
            self.node.handle_flushed(&mut self.host);
            self.pump();
        }
        self.dials.abort_all();
        for link in self.host.links.values() {
            link.connection.close(DONE, b"stopping");
        }
        let Self { disk, .. } = self;
        // Closing waits for the disk thread.
        let _ = tokio::task::spawn_blocking(move || drop(disk)).await;
        result
    }

    /// Carries out all outputs of the node.
    pub(super) fn pump(&mut self) {
        while let Some(output) = self.node.poll_output(&mut self.host) {
            self.act(output);
        }
        let known = self.node.replica().caught_up();
        if self.node.is_state_current() && !Arc::ptr_eq(known, &self.published.caught_up.borrow()) {
            self.published.caught_up.send_replace(known.clone());
        }
    }

    /// Handles a command. Sending a reply fails only if the caller has stopped waiting, so that
    /// error is ignored.
    fn take(&mut self, command: Command) {
        let node = &mut self.node;
        let host = &mut self.host;
        let callers = &mut self.callers;
        match command {
            Command::Write { write: Write::Drafts(drafts), reply }
                if self.provisional.takes(&drafts) && node.removed().is_none() =>
            {
                let written = self.provisional.write(node.replica(), unix_ms(), drafts);
                let signed = node.state().clone();
                let written = written.map(|()| self.publish_state(signed));
                let _ = reply.send(written.map_err(WriteError::Prepare));
            }
            Command::BeginProvisional { reply } => {
                self.provisional.begin(node.replica());
                self.published.provisional.send_replace(self.provisional.is_active());
                let _ = reply.send(self.provisional.is_active());
            }
            Command::SignProvisional { reply } => {
                let request = node.write(Write::Drafts(self.provisional.drafts()));
                self.provisional.signing = Some(request);
                callers.written.insert(request, reply);
            }
            Command::Write { write, reply } => {
                callers.written.insert(node.write(write), reply);
            }
            Command::Admit { admission, reply } => {
                callers.admitted.insert(node.admit(admission), reply);
            }
            Command::Leave { reply } => drop(callers.left.insert(node.leave(), reply)),
            Command::Offer { token, reply } => drop(reply.send(node.offer(token))),
            Command::Recover { key, node: member, reply } => {
                let recovered = node.recover(host, &key, member);
                self.pump();
                let written = self.disk.flush();
                tokio::spawn(async move {
                    // Ignore a disk failure here: gossip stops and reports it, and other members
                    // have the record by then.
                    let _ = written.await;
                    let _ = reply.send(recovered);
                });
            }
            Command::TrustDisk { reply } => {
                let trusted = node.trust_disk();
                self.pump();
                let _ = reply.send(trusted);
            }
            Command::Snapshot { reply } => {
                let addresses = node.proved().clone().into_iter().collect();
                let _ = reply.send(Snapshot::from_store(node.replica().store(), addresses));
            }
            Command::SyncWith(member) => node.sync_with(host, member),
            Command::ExpediteSweep => node.expedite_sweep(),
            Command::SetHubKey(key) => node.set_hub_key(key),
            Command::Connect(caller) => self.connect(caller),
            Command::Accept { link, peer, reply } => {
                let accepted = node.handle_incoming(host, link.handshake(*peer, None));
                if accepted.is_ok() {
                    self.serve(link);
                }
                let _ = reply.send(accepted);
            }
        }
    }

    fn handle(&mut self, event: Event) {
        let node = &mut self.node;
        let host = &mut self.host;
        match event {
            Event::Pushed { from, records } => node.handle_push(host, from, records),
            Event::Asked { from, request, reply } => {
                // The requester may have stopped waiting.
                let _ = reply.send(node.handle_request(host, from, request));
            }
            Event::Answered { from, reply, unix_ms } => {
                node.handle_reply(host, from, reply, unix_ms);
            }
            Event::Failed { to } => node.handle_failed(host, to),
            Event::Heard { from } => node.handle_heard(host, from),
            Event::Closed { connection, says_removed } => {
                host.links.remove(&connection);
                node.handle_closed(host, connection, says_removed);
            }
        }
    }

    /// Handles only the datagrams that are already queued, so that a flood does not starve other
    /// work.
    fn open_all(&mut self, datagrams: &mut mpsc::Receiver<(SocketAddr, Bytes)>) {
        for _ in 0..datagrams.len() {
            let Ok((from, datagram)) = datagrams.try_recv() else { break };
            self.node.handle_datagram(&mut self.host, from, &datagram);
        }
    }

    fn act(&mut self, output: Output) {
        let published = &self.published;
        let callers = &mut self.callers;
        match output {
            Output::Datagram { to, bytes } => self.socket.send(to, &bytes),
            Output::Push { connection, to, records } => self.push(connection, to, records),
            Output::Request { connection, to, request } => self.request(connection, to, request),
            Output::Dial { dial, address } => self.dial(dial, address),
            Output::CancelDial(dial) => {
                if let Some(task) = self.running_dials.remove(&dial) {
                    task.abort();
                }
            }
            Output::Close { connection, reason } => {
                if let Some(link) = self.host.links.remove(&connection) {
                    link.close(reason);
                }
            }
            Output::Disk(change) => self.store(change),
            Output::OwnHead(head) => self.witness.record_head(head),
            Output::Unconfirmed(unconfirmed) => self.witness.set_unconfirmed(unconfirmed),
            Output::State(state) => drop(self.publish_state(state)),
            Output::Members(changed) => self.publish_members(!changed.is_empty(), true),
            Output::Compared => self.publish_members(false, true),
            Output::Path { node, address } => published.paths.send_modify(|paths| {
                match address {
                    Some(address) => paths.insert(node, address),
                    None => paths.remove(&node),
                };
            }),
            Output::OwnLog(status) => drop(published.own_log.send_replace(status)),
            Output::Removed(by) => drop(published.removed.send_replace(Some(by))),
            Output::Written { request, result } => self.written(request, result),
            Output::Admitted { request, result } => {
                answer(callers.admitted.remove(&request), result);
            }
            Output::Left { request, result } => answer(callers.left.remove(&request), result),
            Output::Connected { request, result } => self.connected(request, result),
        }
    }

    /// Publishes a state and returns it: the state that includes the provisional records if there
    /// is one, and otherwise `signed`.
    fn publish_state(&mut self, signed: Arc<ClusterState>) -> Arc<ClusterState> {
        let state = self.provisional.state(self.node.replica()).map_or(signed, Arc::new);
        self.published.state.send_replace(state.clone());
        state
    }

    fn written(&mut self, request: RequestId, result: Result<Arc<ClusterState>, WriteError>) {
        let was_signing = self.provisional.signing.take_if(|signing| *signing == request).is_some();
        if was_signing && !matches!(result, Err(WriteError::DiskFull)) {
            self.provisional.end();
            self.publish_state(self.node.state().clone());
            self.published.provisional.send_replace(false);
        }
        answer(self.callers.written.remove(&request), result);
    }

    fn store(&mut self, change: DiskChange) {
        match change {
            DiskChange::Records(records) => self.disk.write(records),
            DiskChange::ForgetRecords(keys) => self.disk.forget(keys),
            DiskChange::Address { node, address, unix_ms } => {
                self.disk.remember(node, address, unix_ms);
            }
            DiskChange::ForgetAddress { node, address } => self.disk.forget_address(node, address),
            DiskChange::ForgetAddresses(node) => self.disk.forget_addresses(node),
            DiskChange::Flush => self.flush = Some(self.disk.flush()),
        }
    }

    /// Updates both member watches, and wakes the watchers that the arguments select. A changed
    /// time of last contact wakes neither.
    fn publish_members(&self, wakes_members: bool, wakes_comparisons: bool) {
        let members = self.node.replica().members();
        let published = &self.published;
        for (watch, wakes) in
            [(&published.members, wakes_members), (&published.comparisons, wakes_comparisons)]
        {
            watch.send_if_modified(|shown| {
                *shown = members.clone();
                wakes
            });
        }
    }

    fn push(&self, connection: ConnectionId, to: NodeId, records: Vec<Record>) {
        self.spawn_send(connection, move |link| async move {
            if let Err(error) = link.push(&records).await {
                let error = &error as &dyn std::error::Error;
                debug!(node = %to.short(), error, "push failed");
            }
        });
    }

    fn request(&mut self, connection: ConnectionId, to: NodeId, request: SyncRequest) {
        let peers = self.peers.clone();
        let is_sent = self.spawn_send(connection, move |link| async move {
            let event = match link.sync(&request).await {
                Ok((reply, unix_ms)) => Event::Answered { from: to, reply, unix_ms },
                Err(_) => Event::Failed { to },
            };
            peers.send_event(event).await;
        });
        if !is_sent {
            self.node.handle_failed(&mut self.host, to);
        }
    }

    /// Runs `send` in a task. Returns `false` if the connection has closed, or too many sends are
    /// in flight.
    fn spawn_send<F: Future<Output = ()> + Send + 'static>(
        &self,
        connection: ConnectionId,
        send: impl FnOnce(Arc<Link>) -> F,
    ) -> bool {
        let Some(link) = self.host.links.get(&connection) else { return false };
        let Ok(slot) = self.sends.clone().try_acquire_owned() else {
            debug!(node = %link.node.short(), "too many sends in flight; message dropped");
            return false;
        };
        let sending = send(link.clone());
        tokio::spawn(async move {
            sending.await;
            drop(slot);
        });
        true
    }

    fn connect(&mut self, caller: ConnectRequest) {
        if !caller.reply.is_closed() {
            let request = self.node.connect(&mut self.host, caller.target);
            self.callers.connected.insert(request, caller);
        }
    }

    fn dial(&mut self, dial: DialId, address: SocketAddr) {
        let request = self.node.dial_initiator(dial);
        let caller = request.and_then(|request| self.callers.connected.get(&request));
        let time_limit = caller.map_or(DIAL, |caller| caller.dial_timeout);
        let socket = self.socket.clone();
        let own = Hello::Member(self.peers.hello().clone());
        let dialling = async move { (dial, hello::dial(&socket, address, &own, time_limit).await) };
        self.running_dials.insert(dial, self.dials.spawn(dialling));
    }

    /// Frees the dial slots of callers whose deadline has passed.
    fn cancel_abandoned_connects(&mut self) {
        let abandoned = self.callers.connected.extract_if(.., |_, caller| caller.reply.is_closed());
        for (request, _) in abandoned {
            self.node.cancel_connect(request);
        }
    }

    fn connected(
        &mut self,
        request: RequestId,
        result: Result<(NodeId, ConnectionId), ConnectError>,
    ) {
        let Some(caller) = self.callers.connected.remove(&request) else { return };
        let result = match result {
            Ok((_, connection)) => match self.host.links.get(&connection) {
                Some(link) => Ok(link.clone()),
                None => return self.connect(caller),
            },
            Err(ConnectError::Retry) => return self.connect(caller),
            Err(ConnectError::Failed(_)) => {
                Err(self.dial_error.take().unwrap_or(DialError::Stopping))
            }
            Err(ConnectError::NoAddress(node)) => Err(DialError::NoAddress { node }),
            Err(ConnectError::OtherCluster { address, found }) => {
                Err(DialError::OtherCluster { address, found })
            }
            Err(ConnectError::OtherNode { address, expected, found }) => {
                Err(DialError::OtherNode { address, expected, found })
            }
            Err(ConnectError::PeerRemoved { address, node }) => {
                Err(DialError::PeerRemoved { address, node })
            }
            Err(ConnectError::PeerOutdated(address)) => Err(DialError::PeerOutdated { address }),
            Err(ConnectError::Removed(address)) => Err(DialError::Removed { address }),
            Err(ConnectError::Unproved(address)) => Err(DialError::Unproved { address }),
        };
        answer(Some(caller.reply), result);
    }

    fn dialled(&mut self, dial: DialId, outcome: Result<DialOutcome, DialError>) {
        self.running_dials.remove(&dial);
        let (result, link) = match outcome {
            Ok(DialOutcome::Peer(connection, peer, observed)) => {
                let link = Arc::new(Link::new(connection, peer.node()));
                // Register the link first, because the node may respond by closing it.
                self.host.links.insert(link.id, link.clone());
                (DialResult::Connected(Box::new(link.handshake(*peer, observed))), Some(link))
            }
            Ok(DialOutcome::Removed(key, records)) => {
                (DialResult::Removed { by: key.id(), records }, None)
            }
            Err(error) => {
                debug!(dial = dial.0, error = &error as &dyn std::error::Error, "handshake failed");
                self.dial_error = Some(error);
                (DialResult::Failed, None)
            }
        };
        if self.node.handle_dialled(&mut self.host, dial, result)
            && let Some(link) = link
        {
            self.serve(link);
        }
    }

    /// Begins to serve a connection that the node has pooled.
    fn serve(&mut self, link: Arc<Link>) {
        widen(&link.connection);
        self.host.links.insert(link.id, link.clone());
        tokio::spawn(serve::member(self.peers.clone(), link));
    }
}

/// Sends a result to the caller, unless the caller has stopped waiting.
fn answer<T, E>(reply: Option<Reply<T, E>>, result: Result<T, E>) {
    if let Some(reply) = reply {
        let _ = reply.send(result);
    }
}

/// Resolves to the result of the flush; never, if there is none or the disk fails. Cancel-safe.
async fn flushed(flush: &mut Option<oneshot::Receiver<bool>>) -> bool {
    if let Some(done) = flush {
        let result = done.await;
        *flush = None;
        if let Ok(is_durable) = result {
            return is_durable;
        }
    }
    std::future::pending().await
}

/// How often a full disk is tried again. Each attempt reads the whole database.
const DISK_RETRY: Duration = Duration::from_secs(3);
/// The maximum number of concurrent sends.
const MAX_SENDS: usize = 256;
/// How often the times of last contact are published, and abandoned requests are cancelled.
const REFRESH: Duration = Duration::from_secs(1);
