//! A model of QUIC: reliable streams, timeouts and idle connections.
//!
//! A message travels as one *flight* of packets. Its lost packets are retransmitted after a probe
//! timeout that doubles each time, until the flight's deadline. Acknowledgements are never lost,
//! except in a partition. Messages are passed as values, so all nodes share each record's memory
//! and its signature check.

use std::time::Duration;

use gossip::net::rpc::{Request, Response};
use gossip::node::{CloseReason, ConnectionId, DialId, DialResult, Environment, VerifiedPeer};
use gossip::{NodeId, Record, SyncReply, SyncRequest, wire};

use super::process::{Exchange, Process};
use super::{Event, Input, ProcessId, World};
use crate::agent::Call;
use crate::cost;
use crate::network::{HEADERS, HostId, RTT};
use crate::queue::Time;
use crate::settings::Bug;

/// The flights of a handshake, in order. The replies name the process that dialled.
pub(super) enum Step {
    Initial(DialId),
    Accepted(DialId, ProcessId),
    Hello(DialId, Box<VerifiedPeer>),
    Verdict(DialId, ProcessId, DialResult),
}

/// A connection between two processes. The dialling end comes first.
pub(super) struct Connection([End; 2]);

struct End {
    process: ProcessId,
    status: Status,
    last_received: Time,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    Dialling,
    Open,
    Closed,
}

/// A message in transit.
pub(super) struct Flight {
    pub(super) from: ProcessId,
    to: HostId,
    message: Message,
    len: usize,
    /// The packets that have yet to arrive.
    missing: u32,
    probe_timeout: Duration,
    sent: Time,
    deadline: Time,
}

pub(super) enum Message {
    Handshake(Step),
    Stream(u64, Stream),
}

/// The content of a stream. A number pairs a request with its response.
pub(super) enum Stream {
    Push(Vec<Record>),
    Request(u64, SyncRequest),
    Reply(u64, SyncReply, u64),
    Call(u64, Request),
    Response(u64, Response),
}

impl Connection {
    /// Returns the connection's two ends, with that of `host` first.
    fn ends(&mut self, host: HostId) -> [&mut End; 2] {
        let [a, b] = &mut self.0;
        if a.process.host == host { [a, b] } else { [b, a] }
    }
}

impl Flight {
    pub(super) fn new(
        process: &Process,
        to: HostId,
        message: Message,
        len: usize,
        timeout: Duration,
    ) -> Box<Self> {
        let probe_timeout = match message {
            Message::Handshake(Step::Initial(..) | Step::Accepted(..)) => FIRST_PROBE_TIMEOUT,
            _ => PROBE_TIMEOUT,
        };
        let (from, sent, missing) = (process.id, process.core.now, packets(len));
        let deadline = sent + timeout;
        Box::new(Self { from, to, message, len, missing, probe_timeout, sent, deadline })
    }
}

impl World {
    pub(super) fn push(&mut self, process: &mut Process, connection: u64, records: Vec<Record>) {
        self.disclose(process, &records);
        let len = records.iter().map(|record| record.bytes().len()).sum();
        self.send_stream(process, connection, Stream::Push(records), len, STREAM_TIMEOUT);
    }

    pub(super) fn ask(
        &mut self,
        process: &mut Process,
        connection: u64,
        to: NodeId,
        request: SyncRequest,
    ) {
        let exchange = self.open_exchange(process, connection, Exchange::Sync(to), STREAM_TIMEOUT);
        if !self.has_bug(Bug::DropSyncRequests) {
            let (len, stream) = (request.encode().len(), Stream::Request(exchange, request));
            self.send_stream(process, connection, stream, len, STREAM_TIMEOUT);
        }
    }

    pub(super) fn call(&mut self, process: &mut Process, connection: u64, call: Call) {
        let Call { request, timeout, reply, .. } = call;
        let exchange = self.open_exchange(process, connection, Exchange::Call(reply), timeout);
        let len = wire::encode(&request).len();
        self.send_stream(process, connection, Stream::Call(exchange, request), len, timeout);
    }

    pub(super) fn respond(&mut self, process: &mut Process, exchange: u64, response: Response) {
        let Some(connection) = process.serving.remove(&exchange) else { return };
        let (len, stream) = (response.encode().len(), Stream::Response(exchange, response));
        self.send_stream(process, connection, stream, len, STREAM_TIMEOUT);
    }

    /// Adds a connection that `process` has accepted. The dialler's end opens when the handshake
    /// reply reaches it.
    pub(super) fn accepted(&mut self, process: &Process, dialler: ProcessId, connection: u64) {
        let end = |id, status| End { process: id, status, last_received: process.core.now };
        let ends = [end(dialler, Status::Dialling), end(process.id, Status::Open)];
        self.connections.insert(connection, Connection(ends));
        self.queue.push(process.core.now + IDLE_TIMEOUT, Event::IdleCheck(connection));
    }

    pub(super) fn dialled(&mut self, connection: u64) {
        self.connections
            .entry(connection)
            .and_modify(|connection| connection.0[0].status = Status::Open);
    }

    /// Closes this end, and tells the other one with a single packet.
    pub(super) fn close(&mut self, process: &mut Process, connection: u64, reason: CloseReason) {
        let host = process.id.host;
        let Some(peer) = self.close_end(process, connection) else { return };
        self.hosts[host].gossip_bytes += SMALL_PACKET;
        if let Some(delay) = self.network.send(host, peer.host) {
            let says_removed = matches!(reason, CloseReason::Removed);
            let closed = Input::Closed { connection, says_removed };
            self.queue.push(process.core.now + delay, Event::Input(peer, closed));
        }
    }

    /// Handles a connection that the peer or the idle timeout has closed.
    pub(super) fn closed(&mut self, process: &mut Process, connection: u64, says_removed: bool) {
        process.node.handle_closed(&mut process.core, ConnectionId(connection), says_removed);
        self.close_end(process, connection);
    }

    /// Handles a stream's deadline. If the stream is unfinished and nothing has come from the peer
    /// since it was sent, the connection is closed.
    pub(super) fn stream_timed_out(
        &mut self,
        process: &mut Process,
        connection: u64,
        sent: Time,
        exchange: Option<u64>,
    ) {
        if exchange.is_some_and(|exchange| !process.core.exchanges.contains_key(&exchange)) {
            return;
        }
        let ends = self
            .connections
            .get_mut(&connection)
            .map(|connection| connection.ends(process.id.host));
        if ends.is_some_and(|[own, _]| own.status == Status::Open && own.last_received < sent) {
            process.node.handle_closed(&mut process.core, ConnectionId(connection), false);
            self.close(process, connection, CloseReason::Replaced);
        }
        exchange.into_iter().for_each(|exchange| process.fail_exchange(exchange));
    }

    pub(super) fn close_if_idle(&mut self, id: u64) {
        let now = self.now();
        let Some(connection) = self.connections.get_mut(&id) else { return };
        for end in connection.0.iter_mut().filter(|end| end.status != Status::Closed) {
            if end.last_received + IDLE_TIMEOUT <= now {
                end.status = Status::Closed;
                let closed = Input::Closed { connection: id, says_removed: false };
                self.queue.push(now, Event::Input(end.process, closed));
            }
        }
        let open = connection.0.iter().filter(|end| end.status != Status::Closed);
        match open.map(|end| end.last_received).min() {
            Some(at) => self.queue.push(at + IDLE_TIMEOUT, Event::IdleCheck(id)),
            None => drop(self.connections.remove(&id)),
        }
    }

    /// Sends the missing packets of a flight at the time `at`.
    pub(super) fn transmit(&mut self, at: Time, mut flight: Box<Flight>) {
        let from = flight.from;
        let payload = flight.len * flight.missing as usize / packets(flight.len) as usize;
        self.hosts[from.host].gossip_bytes +=
            payload as u64 + SMALL_PACKET * u64::from(flight.missing);
        flight.missing = self.network.lost(from.host, flight.to, flight.missing);
        if flight.missing > 0 {
            return self.retransmit(at, flight);
        }
        // The congestion window doubles with each round trip.
        let rounds = flight.len.div_ceil(INITIAL_WINDOW).max(1).ilog2();
        let delay = self.network.latency() + RTT * rounds;
        self.queue.push(at + delay, Event::Arrival(flight));
    }

    pub(super) fn arrive(&mut self, mut flight: Box<Flight>) {
        let (now, to) = (self.now(), flight.to);
        self.hash(flight.len as u64);
        let Some(process) = &self.hosts[to].process else {
            flight.missing = packets(flight.len);
            return self.retransmit(now, flight);
        };
        if process.paused_until > now || self.network.is_cut(to, flight.from.host) {
            // The sender gets no acknowledgement.
            self.time_out(&flight);
        }
        let Some(process) = &mut self.hosts[to].process else { return };
        process.inputs.push_back(Input::Flight(flight));
        self.wake(to);
    }

    pub(super) fn receive(&mut self, process: &mut Process, mut flight: Box<Flight>) {
        let connection = match flight.message {
            Message::Stream(connection, _) => connection,
            Message::Handshake(step) => return self.receive_handshake(process, flight.from, step),
        };
        let (host, peer, now) = (process.id.host, flight.from.host, process.core.now);
        let ends = self.connections.get_mut(&connection).map(|connection| connection.ends(host));
        let is_known = |own: &End| own.process == process.id && own.status == Status::Open;
        let Some([own, other]) = ends.filter(|[own, _]| is_known(own)) else {
            flight.missing = packets(flight.len);
            return self.retransmit(now, flight);
        };
        own.last_received = now;
        if !self.network.is_cut(host, peer) {
            other.last_received = now;
        }
        self.hosts[host].gossip_bytes += SMALL_PACKET * u64::from(packets(flight.len).div_ceil(2));
        process.core.spend(cost::STREAM + cost::PACKET * packets(flight.len));
        if let Message::Stream(_, stream) = flight.message {
            self.receive_stream(process, connection, self.hosts[peer].identity.node, stream);
        }
    }

    fn receive_stream(
        &mut self,
        process: &mut Process,
        connection: u64,
        from: NodeId,
        stream: Stream,
    ) {
        match stream {
            Stream::Push(records) => {
                process.verify(&records);
                process.node.handle_push(&mut process.core, from, records);
            }
            Stream::Request(exchange, request) => {
                let reply = process.node.handle_request(&mut process.core, from, request);
                self.disclose(process, records_in(&reply));
                let len = reply.encode().len();
                let stream = Stream::Reply(exchange, reply, process.core.unix_ms());
                self.send_stream(process, connection, stream, len, STREAM_TIMEOUT);
            }
            Stream::Reply(exchange, reply, unix_ms) => {
                if process.core.exchanges.remove(&exchange).is_some() {
                    process.verify(records_in(&reply));
                    process.node.handle_reply(&mut process.core, from, reply, unix_ms);
                }
            }
            Stream::Call(exchange, request) => {
                process.node.handle_heard(&mut process.core, from);
                if let Some(agent) = &mut process.agent {
                    process.serving.insert(exchange, connection);
                    agent.serve(exchange, from, request);
                }
            }
            Stream::Response(exchange, response) => {
                if let Some((_, Exchange::Call(reply))) = process.core.exchanges.remove(&exchange) {
                    process.node.handle_heard(&mut process.core, from);
                    drop(reply.send(response));
                }
            }
        }
    }

    fn send_stream(
        &mut self,
        process: &mut Process,
        connection: u64,
        stream: Stream,
        len: usize,
        timeout: Duration,
    ) {
        process.core.spend(cost::STREAM + cost::PACKET * packets(len));
        let ends = self
            .connections
            .get_mut(&connection)
            .map(|connection| connection.ends(process.id.host));
        let Some([_, peer]) = ends.filter(|[own, _]| own.status == Status::Open) else { return };
        let message = Message::Stream(connection, stream);
        let flight = Flight::new(process, peer.process.host, message, len, timeout);
        self.transmit(process.core.now, flight);
    }

    fn retransmit(&mut self, now: Time, mut flight: Box<Flight>) {
        let at = now + flight.probe_timeout;
        flight.probe_timeout *= 2;
        if at < flight.deadline {
            self.queue.push(at, Event::Retransmission(flight));
        } else {
            self.time_out(&flight);
        }
    }

    /// Schedules the timeout of an unacknowledged push. A request's timeout was already scheduled
    /// when the request was sent.
    fn time_out(&mut self, flight: &Flight) {
        if let Message::Stream(connection, Stream::Push(_)) = flight.message {
            let timeout = Input::StreamTimeout { connection, sent: flight.sent, exchange: None };
            self.queue.push(flight.deadline, Event::Input(flight.from, timeout));
        }
    }

    fn open_exchange(
        &mut self,
        process: &mut Process,
        connection: u64,
        exchange: Exchange,
        timeout: Duration,
    ) -> u64 {
        let (number, sent) = (self.next_serial(), process.core.now);
        process.core.exchanges.insert(number, (connection, exchange));
        let input = Input::StreamTimeout { connection, sent, exchange: Some(number) };
        self.queue.push(sent + timeout, Event::Input(process.id, input));
        number
    }

    /// Fails the exchanges on a connection. Returns the peer, unless this end was closed already.
    fn close_end(&mut self, process: &mut Process, connection: u64) -> Option<ProcessId> {
        let exchanges = process.core.exchanges.iter().filter(|(_, (on, _))| *on == connection);
        for exchange in exchanges.map(|(number, _)| *number).collect::<Vec<_>>() {
            process.fail_exchange(exchange);
        }
        let [own, peer] = self.connections.get_mut(&connection)?.ends(process.id.host);
        (std::mem::replace(&mut own.status, Status::Closed) != Status::Closed)
            .then_some(peer.process)
    }
}

impl Process {
    fn fail_exchange(&mut self, exchange: u64) {
        if let Some((_, Exchange::Sync(peer))) = self.core.exchanges.remove(&exchange) {
            self.node.handle_failed(&mut self.core, peer);
        }
    }

    /// Charges the verification time for each record that is newer than the stored head of its log.
    fn verify<'a>(&mut self, records: impl IntoIterator<Item = &'a Record>) {
        let store = self.node.replica().store();
        let head = |origin| store.log(origin).and_then(|log| log.head()).map(|head| head.at());
        let new = records.into_iter().filter(|record| Some(record.at()) > head(record.origin));
        self.core.spend(cost::RECORD * new.count() as u32);
    }
}

fn records_in(reply: &SyncReply) -> Vec<&Record> {
    let parts = match reply {
        SyncReply::Range(part) => vec![part],
        SyncReply::Ranges { first, further } => [first].into_iter().chain(further).collect(),
        SyncReply::Listing { head, .. } => return vec![head],
        SyncReply::Records { records, .. } => return records.iter().collect(),
        _ => Vec::new(),
    };
    parts.into_iter().flat_map(|part| part.head.iter().chain(&part.records)).collect()
}

fn packets(len: usize) -> u32 {
    len.div_ceil(PACKET_PAYLOAD).max(1) as u32
}

/// The stream data in one packet, in bytes.
const PACKET_PAYLOAD: usize = 1200;
/// An acknowledgement, or a packet without its stream data, in bytes.
const SMALL_PACKET: u64 = HEADERS as u64 + 35;
/// The bytes that a sender may have in flight at first.
const INITIAL_WINDOW: usize = 12_000;
/// The probe timeout before the round-trip time is known.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Two round trips and the maximum delay of an acknowledgement.
const PROBE_TIMEOUT: Duration = Duration::from_millis(47);
// These two are the timeouts of `gossip::net`.
const STREAM_TIMEOUT: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
