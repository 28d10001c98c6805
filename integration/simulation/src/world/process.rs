//! A running agent: the real gossip node, the work that waits for it, and its clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use gossip::net::rpc::Response;
use gossip::node::{
    ConnectionId, DialId, Environment, Node, NodeConfig, ProvedAddresses, RequestId,
};
use gossip::{ClusterState, EndpointId, MemberState, NodeId, Replica};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;
use types::Diff;

use super::{Event, Input, Membership, ProcessId, World};
use crate::agent::{Agent, Call, WriteReply};
use crate::cluster::START_MS;
use crate::cost;
use crate::network::{HostId, address_of};
use crate::prober::Prober;
use crate::queue::Time;
use crate::workload::Workload;

pub(super) struct Process {
    pub(super) id: ProcessId,
    pub(super) node: Node,
    pub(super) core: Core,
    pub(super) agent: Option<Agent>,
    pub(super) prober: Option<Prober>,
    pub(super) datagrams: VecDeque<(SocketAddr, Vec<u8>)>,
    pub(super) inputs: VecDeque<Input>,
    /// The time of the one `Event::Wake` that is not obsolete.
    pub(super) wake_at: Option<Time>,
    pub(super) paused_until: Time,
    pub(super) dials: BTreeSet<DialId>,
    pub(super) requests: BTreeMap<RequestId, PendingRequest>,
    /// The connection of each call that the agent is answering.
    pub(super) serving: BTreeMap<u64, u64>,
    /// The members that SWIM does not consider alive.
    pub(super) not_alive: BTreeMap<NodeId, MemberState>,
}

/// The host as the node sees it. Its clock runs ahead of the world's while the process is busy.
pub(super) struct Core {
    pub(super) now: Time,
    pub(super) slowdown: u32,
    /// The streams that wait for a response, each with its connection.
    pub(super) exchanges: BTreeMap<u64, (u64, Exchange)>,
    /// The endpoints that derivations have added since the state was last published.
    pub(super) new_endpoints: Vec<EndpointId>,
    epoch: Instant,
    skew_ms: i64,
    address: IpAddr,
}

pub(super) enum Exchange {
    Sync(NodeId),
    Call(oneshot::Sender<Response>),
}

/// The purpose of a pending request to the node.
pub(super) enum PendingRequest {
    Write(WriteReply),
    Admit(HostId),
    Connect(Call),
}

impl Core {
    pub(super) fn spend(&mut self, cost: Duration) {
        self.now += cost * self.slowdown;
    }
}

impl Environment for Core {
    fn now(&self) -> Instant {
        self.epoch + self.now
    }

    fn unix_ms(&self) -> u64 {
        (START_MS + self.now.as_millis() as u64).saturating_add_signed(self.skew_ms)
    }

    fn source_toward(&self, _to: SocketAddr) -> Option<IpAddr> {
        Some(self.address)
    }

    fn is_busy(&self, connection: ConnectionId) -> bool {
        self.exchanges.values().any(|(on, _)| *on == connection.0)
    }

    fn derived(&mut self, before: &ClusterState, after: &ClusterState) {
        let mut changes = before.nodes.changed(&after.nodes).count() as u32;
        for endpoint in before.endpoints.changed(&after.endpoints) {
            changes += 1;
            let id = endpoint.body.id;
            self.new_endpoints.extend((!before.endpoints.contains_key(&id)).then_some(id));
        }
        self.spend(cost::DERIVATION + cost::CHANGE * changes);
    }
}

impl Process {
    /// The time of the process's next work, assuming that its core is free.
    fn next_work(&self) -> Time {
        if !self.datagrams.is_empty() || !self.inputs.is_empty() {
            return Time::ZERO;
        }
        let agent = self.agent.as_ref().and_then(Agent::next_timeout);
        let prober = self.prober.as_ref().map(|prober| prober.next_timeout(self.core.now()));
        let first = agent.into_iter().chain(prober).fold(self.node.poll_timeout(), Instant::min);
        first.saturating_duration_since(self.core.epoch)
    }
}

impl World {
    /// Starts the agent of `host` at the time `at`.
    pub(super) fn launch(
        &mut self,
        host: HostId,
        at: Time,
        replica: Replica,
        proved: ProvedAddresses,
    ) {
        let id = ProcessId { host, serial: self.next_serial() };
        let machine = &self.hosts[host];
        let identity = &machine.identity;
        let mut core = Core {
            now: at,
            slowdown: machine.slowdown,
            exchanges: BTreeMap::new(),
            new_endpoints: Vec::new(),
            epoch: self.epoch,
            skew_ms: machine.skew_ms,
            address: address_of(host).ip(),
        };
        let config = NodeConfig {
            admission_chain: identity.chain.clone(),
            verified: identity.chain.verify().expect("a manager has signed it"),
            seal: identity.seal.clone(),
            // A constant replaces the key agreement. The derived keys still differ for each sender,
            // receiver and process.
            agree: |_, _| [1; 32].into(),
            facts: identity.facts(host),
            contacts: machine.contact.into_iter().collect(),
            proved,
            random: self.rng.random(),
        };
        let node = Node::new(&mut core, config, replica);
        // A removed host only gossips. Reclaiming its ranges assumes that its workloads are gone.
        let is_member = machine.membership == Membership::Member;
        let agent = self.settings.burst.filter(|_| is_member).map(|burst| {
            let mut agent = Agent::new(core.now(), &node, identity.key.clone());
            let workload = Workload {
                host,
                node: identity.node,
                networks: self.networks,
                burst,
                is_enabled: self.has_workload.clone(),
                changes_networks: self.changes_networks.clone(),
                allocator: agent.allocator.clone(),
                gossip: agent.handle.clone(),
                checker: self.checker.clone(),
                rng: StdRng::from_rng(&mut self.rng),
            };
            agent.executor.spawn(workload.run());
            agent
        });
        let prober = (is_member && host < self.settings.probers)
            .then(|| Prober::new(core.now(), identity.node, self.networks.large));
        let members = node.replica().members();
        let states = members.0.iter().map(|(node, member)| (*node, member.state));
        let process = Process {
            id,
            node,
            core,
            agent,
            prober,
            datagrams: VecDeque::new(),
            inputs: VecDeque::new(),
            wake_at: Some(at),
            paused_until: Time::ZERO,
            dials: BTreeSet::new(),
            requests: BTreeMap::new(),
            serving: BTreeMap::new(),
            not_alive: states.filter(|(_, state)| *state != MemberState::Alive).collect(),
        };
        let machine = &mut self.hosts[host];
        (machine.is_powered, machine.process) = (true, Some(Box::new(process)));
        self.queue.push(at, Event::Wake(id));
    }

    /// Gives a process a turn if its core is free, and schedules its next one.
    pub(super) fn wake(&mut self, host: HostId) {
        let Some(mut process) = self.hosts[host].process.take() else { return };
        let now = self.now();
        let mut next = process.core.now.max(process.paused_until);
        if next <= now {
            self.hash(host as u64);
            (process.core.now, process.core.slowdown) = (now, self.hosts[host].slowdown);
            self.turn(&mut process);
            next = process.next_work().max(process.core.now);
        }
        if process.wake_at.is_none_or(|at| next < at) {
            process.wake_at = Some(next);
            self.queue.push(next, Event::Wake(process.id));
        }
        self.hosts[host].process = Some(process);
    }
}
