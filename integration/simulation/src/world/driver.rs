//! The simulated driver: one turn of a process's event loop. It does what `gossip::net` does for
//! the real node.

use std::sync::Arc;
use std::time::Duration;

use gossip::node::{Admission, ConnectError, DiskChange, Environment, Output, Target, Write};
use gossip::{AdmissionMethod, ClusterState, Kind, MemberState, NodeId, OwnLog, Record, Role};
use rand::RngExt;

use super::process::{PendingRequest, Process};
use super::{Change, Event, Input, Observation, World};
use crate::agent::{Call, Command};
use crate::cost;
use crate::invariants::Invariant;
use crate::network::{HEADERS, HostId, host_at};
use crate::prober::PROBE_LEN;
use crate::settings::Bug;

impl World {
    /// Handles all waiting datagrams, the timers and one other input, in the order of the real
    /// driver.
    pub(super) fn turn(&mut self, process: &mut Process) {
        process.core.spend(cost::TURN);
        while let Some((from, datagram)) = process.datagrams.pop_front() {
            process.core.spend(cost::PACKET);
            process.node.handle_datagram(&mut process.core, from, &datagram);
        }
        if process.node.poll_timeout() <= process.core.now() {
            process.node.handle_timeout(&mut process.core);
        }
        if let Some(input) = process.inputs.pop_front() {
            self.input(process, input);
        }
        loop {
            while let Some(output) = process.node.poll_output(&mut process.core) {
                self.output(process, output);
            }
            let Process { agent, core, node, .. } = process;
            match agent.as_mut().and_then(|agent| agent.poll(core.now(), node)) {
                Some(command) => self.command(process, command),
                None if process.cancel_abandoned_connect() => {}
                None => break,
            }
        }
        self.probe(process);
    }

    pub(super) fn has_bug(&self, bug: Bug) -> bool {
        self.settings.bug == Some(bug)
    }

    /// Checks the records that a process discloses to a peer or a caller. Records of other nodes'
    /// logs are skipped.
    pub(super) fn disclose<'a>(
        &mut self,
        process: &Process,
        records: impl IntoIterator<Item = &'a Record>,
    ) {
        let host = process.id.host;
        for record in records.into_iter().filter(|record| record.origin == process.node.id()) {
            self.hash_tail(record.bytes());
            let is_durable = || self.hosts[host].disk.is_durable(process.core.now, record);
            self.checker.borrow_mut().sent(host, record, is_durable);
        }
    }

    /// Fails the run if `host` has stored the removal of a node that it treats as a member.
    pub(super) fn check_removed(
        &self,
        host: HostId,
        action: &str,
        is_member: impl Fn(NodeId) -> bool,
    ) {
        let known = &self.removed[..self.hosts[host].known_removals];
        if let Some(removed) =
            known.iter().find(|index| is_member(self.hosts[**index].identity.node))
        {
            let detail = format!("host {host} {action} the removed host {removed}");
            self.checker.borrow_mut().fail(Invariant::RemovalIsFinal, detail);
        }
    }

    fn input(&mut self, process: &mut Process, input: Input) {
        match input {
            Input::Flight(flight) => self.receive(process, flight),
            Input::Closed { connection, says_removed } => {
                self.closed(process, connection, says_removed);
            }
            Input::StreamTimeout { connection, sent, exchange } => {
                self.stream_timed_out(process, connection, sent, exchange);
            }
            Input::DialTimeout(dial) => process.dial_timed_out(dial),
            Input::Flushed => process.node.handle_flushed(&mut process.core),
            Input::ProbeReply(_) if self.has_bug(Bug::DropProbeReplies) => {}
            Input::ProbeReply(peer) => {
                if let Some(prober) = &mut process.prober {
                    prober.tracker.answered(process.core.now(), peer, prober.network);
                }
            }
            Input::Write(drafts) => _ = process.node.write(Write::Drafts(drafts)),
            Input::Remove(node) => _ = process.node.write(Write::Remove(node)),
            Input::TrustDisk => _ = process.node.trust_disk(),
            Input::Admit(host) => {
                let key = self.hosts[host].identity.key.public();
                let (role, via) = (Role::Worker, AdmissionMethod::Approval);
                let request = process.node.admit(Admission::Direct { key, role, via });
                process.requests.insert(request, PendingRequest::Admit(host));
            }
        }
    }

    fn command(&mut self, process: &mut Process, command: Command) {
        match command {
            Command::Write(drafts, reply) => {
                let is_grant = drafts.iter().all(|draft| draft.kind == Kind::RangeGrant as u16);
                if is_grant && self.has_bug(Bug::UnwrittenGrant) && !process.serving.is_empty() {
                    return drop(reply.send(Ok(process.node.state().clone())));
                }
                let request = process.node.write(Write::Drafts(drafts));
                process.requests.insert(request, PendingRequest::Write(reply));
            }
            Command::SyncWith(node) => process.node.sync_with(&mut process.core, node),
            Command::Call(call) => process.connect(call),
            Command::Respond(exchange, response) => self.respond(process, exchange, response),
        }
    }

    fn output(&mut self, process: &mut Process, output: Output) {
        let host = process.id.host;
        match output {
            Output::Datagram { to, bytes } => {
                process.core.spend(cost::PACKET);
                self.hosts[host].gossip_bytes += (HEADERS + bytes.len()) as u64;
                let (from, to) = (host, host_at(to));
                if let Some(delay) = self.network.send(from, to) {
                    self.queue.push(process.core.now + delay, Event::Datagram { from, to, bytes });
                }
            }
            Output::Push { connection, records, .. } => self.push(process, connection.0, records),
            Output::Request { connection, to, request } => {
                self.ask(process, connection.0, to, request);
            }
            Output::Dial { dial, address } => self.dial(process, dial, host_at(address)),
            Output::CancelDial(dial) => _ = process.dials.remove(&dial),
            Output::Close { connection, reason } => self.close(process, connection.0, reason),
            Output::Disk(change) => self.store(process, change),
            Output::State(state) => self.publish(process, state),
            Output::Members(nodes) => self.follow_members(process, nodes),
            Output::OwnLog(status) => {
                if status == OwnLog::Contested {
                    let detail = format!("host {host} reports a second machine");
                    self.checker.borrow_mut().fail(Invariant::NoFalseFence, detail);
                }
                process.agent.iter().for_each(|agent| _ = agent.own_log.send_replace(status));
            }
            Output::Written { request, result } => {
                if result.is_ok() {
                    let log = process.node.replica().store().log(process.node.id());
                    self.disclose(process, log.and_then(|log| log.head()));
                }
                if let Some(PendingRequest::Write(reply)) = process.requests.remove(&request) {
                    drop(reply.send(result));
                }
            }
            Output::Admitted { request, result } => {
                if let (Some(PendingRequest::Admit(joiner)), Ok(bundle)) =
                    (process.requests.remove(&request), result)
                {
                    self.disclose(process, bundle.admission_chain.0.iter().chain(&bundle.records));
                    let node = self.hosts[joiner].identity.node;
                    self.check_removed(host, "admitted", |removed| removed == node);
                    self.admitted(joiner, host, bundle.admission_chain, bundle.records);
                }
            }
            Output::Connected { request, result } => {
                match (process.requests.remove(&request), result) {
                    (Some(PendingRequest::Connect(call)), _) if call.reply.is_closed() => {}
                    (Some(PendingRequest::Connect(call)), Ok((_, connection))) => {
                        self.call(process, connection.0, call);
                    }
                    (Some(PendingRequest::Connect(call)), Err(ConnectError::Retry)) => {
                        process.connect(call);
                    }
                    _ => {}
                }
            }
            // The witness file, path probes and leaving are not simulated.
            _ => {}
        }
    }

    fn store(&mut self, process: &mut Process, mut change: DiskChange) {
        let host = process.id.host;
        match &mut change {
            DiskChange::Flush => {
                let delay = Duration::from_micros(self.rng.random_range(500..5_000));
                let done = process.core.now + delay * process.core.slowdown;
                self.hosts[host].disk.flush(done);
                let acknowledged = if self.has_bug(Bug::EarlyFlush) { self.now() } else { done };
                return self.queue.push(acknowledged, Event::Input(process.id, Input::Flushed));
            }
            DiskChange::Records(records) => {
                let signed = records.iter().filter(|record| record.origin == process.node.id());
                process.core.spend(cost::RECORD * signed.count() as u32);
                if self.has_bug(Bug::ForgetRemovals) {
                    let own = process.node.id();
                    records.retain(|record| {
                        record.origin == own || record.kind != Kind::Removal as u16
                    });
                }
            }
            _ => {}
        }
        self.hosts[host].disk.write(process.core.now, change);
    }

    fn publish(&mut self, process: &mut Process, mut state: Arc<ClusterState>) {
        let (host, at) = (process.id.host, process.core.now);
        self.check_removed(host, "lists", |node| state.nodes.contains_key(&node));
        if self.has_bug(Bug::IgnoreVniConflicts) {
            Arc::make_mut(&mut state)
                .networks
                .values_mut()
                .for_each(|network| network.vni_conflict = None);
        }
        if self.changes_networks.get() {
            self.checker.borrow_mut().check_published(
                host,
                &state,
                &self.hosts[host].stored_removals,
            );
        }
        let new = process.core.new_endpoints.drain(..).map(Change::Endpoint);
        self.observations.extend(new.map(|what| Observation { at, host, what }));
        process.prober.iter_mut().for_each(|prober| prober.has_new_state = true);
        if let Some(agent) = &process.agent {
            agent.members.send_replace(process.node.replica().members());
            agent.state.send_replace(state);
        }
    }

    fn follow_members(&mut self, process: &mut Process, nodes: Vec<NodeId>) {
        let members = process.node.replica().members();
        for node in nodes {
            let state = members.0.get(&node).map_or(MemberState::Alive, |member| member.state);
            let before = match state {
                MemberState::Alive => process.not_alive.remove(&node),
                _ => process.not_alive.insert(node, state),
            };
            if before.unwrap_or(MemberState::Alive) != state {
                self.observe(process, Change::Member(self.host_of[&node], state));
            }
        }
        process.prober.iter_mut().for_each(|prober| prober.has_new_members = true);
        if let Some(agent) = &process.agent {
            agent.members.send_replace(members);
        }
    }

    /// Sends the probes that are due. The peer's kernel replies, whether its agent runs or not.
    fn probe(&mut self, process: &mut Process) {
        let Some(prober) = &mut process.prober else { return };
        let (due, host) = (prober.poll(process.core.now(), &process.node), process.id.host);
        for node in prober.newly_unreachable() {
            self.observe(process, Change::Unreachable(self.host_of[&node]));
        }
        for node in due {
            let peer = self.host_of[&node];
            process.core.spend(cost::PACKET);
            // Count a reply too. Only some simulated hosts probe, but if all did, each would send
            // as many replies as requests.
            self.hosts[host].probe_bytes += 2 * PROBE_LEN as u64;
            let delays = self.network.send(host, peer).zip(self.network.send(peer, host));
            if let Some((there, back)) = delays.filter(|_| self.hosts[peer].is_powered) {
                let reply = Event::Input(process.id, Input::ProbeReply(node));
                self.queue.push(process.core.now + there + back, reply);
            }
        }
    }

    fn observe(&mut self, process: &Process, what: Change) {
        self.observations.push(Observation { at: process.core.now, host: process.id.host, what });
    }
}

impl Process {
    /// Withdraws one request for a connection whose caller has timed out. Returns whether there was
    /// one.
    fn cancel_abandoned_connect(&mut self) -> bool {
        let mut abandoned = self.requests.extract_if(
            ..,
            |_, pending| matches!(pending, PendingRequest::Connect(call) if call.reply.is_closed()),
        );
        abandoned.next().map(|(request, _)| self.node.cancel_connect(request)).is_some()
    }

    fn connect(&mut self, call: Call) {
        let request = self.node.connect(&mut self.core, Target::Member(call.to));
        self.requests.insert(request, PendingRequest::Connect(call));
    }
}
