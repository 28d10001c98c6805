//! Decides which connections are made and accepted, and queues messages until their connection is
//! open.

use std::net::{IpAddr, SocketAddr};

use tracing::debug;
use types::NodeId;

use super::Node;
use super::addresses::ContactKind;
use super::dialler::{Dial, Purpose};
use super::interface::{
    CloseReason, ConnectError, ConnectionId, DialId, DialResult, Environment, Handshake, Output,
    Refusal, RequestId, Target,
};
use super::pool::Connection;
use crate::level::Level;
use crate::record::Record;
use crate::sync::SyncRequest;
use crate::trust::MembershipStatus;

/// A message that needs a connection.
pub(super) enum Message {
    Push(Vec<Record>),
    Request(SyncRequest),
}

/// What waits for the connection to one member.
#[derive(Default)]
pub(super) struct Waiters {
    messages: Vec<Message>,
    /// The request that began the dial attempt. It receives the error if the attempt fails.
    initiator: Option<RequestId>,
    /// Requests that arrived during the attempt. If the attempt fails, they are told to retry,
    /// because the member may have become reachable since the attempt began.
    requests: Vec<RequestId>,
}

impl Node {
    /// Requests a connection. [`Output::Connected`] answers it.
    pub fn connect(&mut self, env: &mut dyn Environment, target: Target) -> RequestId {
        let request = self.next_request();
        let now = env.now();
        match target {
            Target::Member(node) => {
                if let Some(connection) = self.pool.get(env, node) {
                    self.answer_connect(request, Ok((node, connection)));
                } else if let Some(waiters) = self.waiters.get_mut(&node) {
                    waiters.requests.push(request);
                } else {
                    let waiters = Waiters { initiator: Some(request), ..Waiters::default() };
                    self.dial_member(env, node, waiters);
                }
            }
            Target::OtherAddresses(node) => {
                self.source_checks.expire(node);
                let mut addresses = self.usable(env, node);
                let in_use = self.addresses.destination(now, node, &addresses);
                // The relay address stays last, so that a direct path that responds is kept.
                let relay = self.state.relay_address(node);
                let count = addresses.iter().filter(|at| Some(**at) != relay).count();
                let advertised = &mut addresses[..count];
                if let Some(rank) = advertised.iter().position(|at| Some(*at) == in_use) {
                    advertised.rotate_left(rank + 1);
                }
                if addresses.is_empty() {
                    self.answer_connect(request, Err(ConnectError::NoAddress(node)));
                }
                self.dialler.begin(now, &addresses, Some(node), Purpose::Request(request));
            }
            Target::Address(address) => {
                self.dialler.begin(now, &[address], None, Purpose::Request(request));
            }
        }
        request
    }

    /// Withdraws a request for a connection, which is then never answered. Its dials end unless
    /// something else waits for them.
    pub fn cancel_connect(&mut self, request: RequestId) {
        let mut purpose = Purpose::Request(request);
        let has_request = |waiters: &Waiters| {
            waiters.initiator == Some(request) || waiters.requests.contains(&request)
        };
        if let Some((&node, waiters)) =
            self.waiters.iter_mut().find(|(_, waiters)| has_request(waiters))
        {
            let Waiters { messages, initiator, requests } = waiters;
            initiator.take_if(|waiting| *waiting == request);
            requests.retain(|waiting| *waiting != request);
            if initiator.is_some() || !requests.is_empty() || !messages.is_empty() {
                return;
            }
            self.waiters.remove(&node);
            purpose = Purpose::Waiters(node);
        }
        self.outputs.extend(self.dialler.cancel(purpose).into_iter().map(Output::CancelDial));
    }

    /// The request that began a dial, if it still waits.
    pub fn dial_initiator(&self, dial: DialId) -> Option<RequestId> {
        match self.dialler.purpose(dial)? {
            Purpose::Background => None,
            Purpose::Waiters(node) => self.waiters.get(&node)?.initiator,
            Purpose::Request(request) => Some(request),
        }
    }

    /// Adds an incoming connection to the pool.
    ///
    /// # Errors
    /// The connection is refused.
    pub fn handle_incoming(
        &mut self,
        env: &mut dyn Environment,
        handshake: Handshake,
    ) -> Result<(), Refusal> {
        let node = handshake.peer.node();
        let verified = &handshake.peer.verified;
        if node == self.id() || verified.cluster != self.state.id {
            return Err(Refusal::Invalid);
        }
        match verified.membership_status(&self.state) {
            MembershipStatus::Member | MembershipStatus::Newcomer => {}
            MembershipStatus::Doubtful => return Err(Refusal::Doubtful),
            MembershipStatus::Removed | MembershipStatus::TooLate => {
                let chain = [node].into_iter().chain(verified.issuers.iter().copied());
                let silenced: Vec<_> = chain.filter(|node| self.state.is_silenced(*node)).collect();
                return Err(Refusal::Removed(self.replica.removal_proof(&silenced)));
            }
        }
        if self.refuses_level(node, handshake.level) {
            return Err(Refusal::Outdated(self.state.level()));
        }
        let from = handshake.address.ip();
        self.register_connection(env, handshake, ContactKind::InPassing);
        self.follow_path(env, node, from);
        Ok(())
    }

    /// Takes the result of an [`Output::Dial`]. Returns whether a connection was added to the pool.
    pub fn handle_dialled(
        &mut self,
        env: &mut dyn Environment,
        id: DialId,
        result: DialResult,
    ) -> bool {
        let Some(dial) = self.dialler.finish(id) else {
            if let DialResult::Connected(handshake) = result {
                self.close(handshake.connection, CloseReason::Unneeded);
            }
            return false;
        };
        let address = dial.address;
        let mut how = ContactKind::Dialled;
        let pooled = match result {
            DialResult::Connected(handshake) => {
                let found = handshake.peer.node();
                if dial.expected.is_some_and(|expected| expected != found) {
                    // A member must not choose another's path by advertising its address.
                    how = ContactKind::InPassing;
                } else {
                    self.note_source(found, address.ip(), handshake.observed);
                    if !self.is_recognised(env, found, address, handshake.observed) {
                        how = ContactKind::Unrecognised;
                    }
                }
                self.take_dialled(env, &dial, *handshake, how)
            }
            DialResult::Removed { by, records } => {
                let is_proved = self.replica.is_removed(env.now(), env.unix_ms(), by, records);
                Err(if is_proved { ConnectError::Removed } else { ConnectError::Unproved }(address))
            }
            DialResult::Failed => Err(ConnectError::Failed(id)),
        };
        let result = match (pooled, dial.expected) {
            // Another member has the address now. The connection to that member is kept, because it
            // may be the only path if all hosts have changed their addresses.
            (Ok((found, _)), Some(expected)) if found != expected => {
                Err(ConnectError::OtherNode { address, expected, found })
            }
            _ => pooled,
        };
        if let Err(error) = result {
            debug!(%address, ?error, "dial failed");
        }
        // Any connection serves messages. The other attempts look for an address for the data plane.
        let suffices = how == ContactKind::Dialled || matches!(dial.purpose, Purpose::Waiters(_));
        if result.is_ok() && suffices || !self.dialler.has_alternatives(&dial) {
            let cancelled = self.dialler.cancel_alternatives(&dial);
            self.outputs.extend(cancelled.into_iter().map(Output::CancelDial));
            if let (Purpose::Request(_), Some(node), Err(_)) = (dial.purpose, dial.expected, result)
            {
                self.fall_back_to_link(env, node);
            }
            match (dial.purpose, result) {
                (Purpose::Background, _) => {}
                (Purpose::Request(request), _) => self.answer_connect(request, result),
                (Purpose::Waiters(node), Ok(_)) => drop(self.waiters.remove(&node)),
                (Purpose::Waiters(node), Err(error)) => self.fail_waiters(env, node, error),
            }
        }
        pooled.is_ok()
    }

    /// Notes that a connection has closed. `says_removed`: the peer closed it because this node was
    /// removed.
    pub fn handle_closed(
        &mut self,
        env: &mut dyn Environment,
        connection: ConnectionId,
        says_removed: bool,
    ) {
        for (node, closed) in self.pool.remove_if(|_, pooled| pooled.id == connection) {
            // Dial again, because the reply to a new hello holds the proof of removal. Skip the
            // dial under backlog, so that a peer that repeats the claim cannot fill the queue.
            if says_removed && !self.dialler.is_backlogged() {
                self.dialler.begin(env.now(), &[closed.address], Some(node), Purpose::Background);
            }
        }
    }

    /// Sends a message, after a dial if necessary. Without an open connection, the message is
    /// dropped if too many are queued, or if the member is in backoff and is not being dialled.
    pub(super) fn send(&mut self, env: &dyn Environment, to: NodeId, message: Message) {
        if let Some(connection) = self.pool.get(env, to) {
            return self.transmit(connection, to, message);
        }
        let queued: usize = self.waiters.values().map(|waiters| waiters.messages.len()).sum();
        if queued >= MAX_QUEUED {
            debug!(node = %to.short(), "too many messages wait for a connection; message dropped");
            self.drop_message(env, to, &message);
        } else if let Some(waiters) = self.waiters.get_mut(&to) {
            waiters.messages.push(message);
        } else if self.dialler.is_in_backoff(env.now(), to) {
            self.drop_message(env, to, &message);
        } else {
            self.dial_member(env, to, Waiters { messages: vec![message], ..Waiters::default() });
        }
    }

    /// Dials the members that were refused for their level. Only a handshake shows that one was
    /// upgraded.
    pub(super) fn redial_outdated(&mut self, env: &dyn Environment) {
        self.outdated.retain(|node| self.replica.is_peer(*node));
        for node in self.outdated.clone() {
            let is_busy =
                self.waiters.contains_key(&node) || self.dialler.is_in_backoff(env.now(), node);
            if !is_busy && self.pool.get(env, node).is_none() {
                self.dial_member(env, node, Waiters::default());
            }
        }
    }

    /// Closes the connections that were negotiated below the cluster's level.
    pub(super) fn close_outdated(&mut self) {
        let cluster = self.state.level();
        for (_, outdated) in self.pool.remove_if(|_, pooled| pooled.level.is_outdated_in(cluster)) {
            self.close(outdated.id, CloseReason::Outdated(cluster));
        }
    }

    /// Closes the connections to a node that was removed.
    pub(super) fn cut_off(&mut self, node: NodeId) {
        for connection in self.pool.remove_peer(node) {
            self.close(connection.id, CloseReason::Removed);
        }
    }

    /// Closes the connections to an address that no longer exists.
    pub(super) fn close_at(&mut self, address: IpAddr) {
        for (_, connection) in self.pool.remove_if(|_, pooled| pooled.address.ip() == address) {
            self.close(connection.id, CloseReason::Unneeded);
        }
    }

    /// Dials a member at its NAT mapping if one is known, and otherwise at its usable advertised
    /// addresses.
    fn dial_member(&mut self, env: &dyn Environment, node: NodeId, waiters: Waiters) {
        self.waiters.insert(node, waiters);
        let usable = self.usable(env, node);
        let addresses: Vec<SocketAddr> = match self.addresses.destination(env.now(), node, &usable)
        {
            Some(mapping) if !usable.contains(&mapping) => vec![mapping],
            Some(_) => usable,
            None => return self.fail_waiters(env, node, ConnectError::NoAddress(node)),
        };
        self.dialler.begin(env.now(), &addresses, Some(node), Purpose::Waiters(node));
    }

    fn fail_waiters(&mut self, env: &dyn Environment, node: NodeId, error: ConnectError) {
        if self.replica.is_peer(node) {
            self.dialler.back_off(env.now(), node);
        }
        let Waiters { messages, initiator, requests } =
            self.waiters.remove(&node).unwrap_or_default();
        for message in messages {
            self.drop_message(env, node, &message);
        }
        if let Some(request) = initiator {
            self.answer_connect(request, Err(error));
        }
        for request in requests {
            self.answer_connect(request, Err(ConnectError::Retry));
        }
    }

    /// Adds a dialled connection to the pool, or closes it.
    fn take_dialled(
        &mut self,
        env: &dyn Environment,
        dial: &Dial,
        handshake: Handshake,
        how: ContactKind,
    ) -> Result<(NodeId, ConnectionId), ConnectError> {
        let address = dial.address;
        let connection = handshake.connection;
        let found = handshake.peer.node();
        let verified = &handshake.peer.verified;
        let status = verified.membership_status(&self.state);
        let (reason, error) = if verified.cluster != self.state.id {
            (CloseReason::Refused, ConnectError::OtherCluster { address, found: verified.cluster })
        } else if found == self.id() {
            let expected = dial.expected.unwrap_or(found);
            (CloseReason::Refused, ConnectError::OtherNode { address, expected, found })
        } else if matches!(status, MembershipStatus::Removed | MembershipStatus::TooLate) {
            (CloseReason::Refused, ConnectError::PeerRemoved { address, node: found })
        } else if self.refuses_level(found, handshake.level) {
            (CloseReason::Outdated(self.state.level()), ConnectError::PeerOutdated(address))
        } else {
            self.register_connection(env, handshake, how);
            return Ok((found, connection));
        };
        self.close(connection, reason);
        Err(error)
    }

    /// Whether `level` is below the cluster's. If so, `node` is ignored until a handshake with it
    /// succeeds.
    fn refuses_level(&mut self, node: NodeId, level: Level) -> bool {
        let is_outdated = level.is_outdated_in(self.state.level());
        if is_outdated {
            self.replica.refused_at(node, level);
            self.outdated.insert(node);
        }
        is_outdated
    }

    /// Adds an accepted connection to the pool, records the peer's identity and address, and sends
    /// the messages that were queued for the peer.
    fn register_connection(
        &mut self,
        env: &dyn Environment,
        handshake: Handshake,
        how: ContactKind,
    ) {
        let Handshake { connection: id, address, level, peer, .. } = handshake;
        let now = env.now();
        let node = peer.node();
        let session = peer.session;
        self.dialler.clear_backoff(node);
        for (spare, why) in self.pool.insert(env, node, Connection { id, address, level, session })
        {
            self.close(spare, why);
        }
        self.replica.learn(now, env.unix_ms(), peer.admission_chain);
        if self.replica.is_peer(node) {
            self.outdated.remove(&node);
            self.replica.accepted(node);
            self.sealer.set_peer(node, peer.seal);
            self.prove(env, node, address, how);
            self.replica.heard_from(now, node);
        }
        // Empty the entry but keep it until its dial attempt ends, so that a member has only one
        // attempt at a time.
        let Waiters { messages, initiator, requests } =
            self.waiters.get_mut(&node).map(std::mem::take).unwrap_or_default();
        for message in messages {
            self.transmit(id, node, message);
        }
        for request in initiator.into_iter().chain(requests) {
            self.answer_connect(request, Ok((node, id)));
        }
    }

    fn transmit(&mut self, connection: ConnectionId, to: NodeId, message: Message) {
        self.outputs.push_back(match message {
            Message::Push(records) => Output::Push { connection, to, records },
            Message::Request(request) => Output::Request { connection, to, request },
        });
    }

    /// Drops a message. A request is reported as failed. A push needs no report, because
    /// anti-entropy delivers its records later.
    fn drop_message(&mut self, env: &dyn Environment, to: NodeId, message: &Message) {
        if matches!(message, Message::Request(_)) {
            self.replica.handle_failed(env.now(), to);
        }
    }

    fn answer_connect(
        &mut self,
        request: RequestId,
        result: Result<(NodeId, ConnectionId), ConnectError>,
    ) {
        self.outputs.push_back(Output::Connected { request, result });
    }

    fn close(&mut self, connection: ConnectionId, reason: CloseReason) {
        self.outputs.push_back(Output::Close { connection, reason });
    }
}

/// The maximum number of messages that wait for a connection, over all members.
const MAX_QUEUED: usize = 256;
