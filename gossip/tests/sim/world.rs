//! A cluster and its virtual clock.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use gossip::genesis::{self, GenesisParams};
use gossip::{
    AdmissionChain, AdmissionMethod, Body, Draft, EndpointBody, EndpointId, Hlc, LogPosition,
    MacAddr, MemberState, NetworkBody, NetworkId, NetworkSettings, NodeId, NodeKey, Record,
    Replica, Role,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::host::Host;
use crate::network::{Delivery, Network};
use crate::support::{self, Writer};

pub(crate) struct World {
    pub(crate) rng: StdRng,
    pub(crate) network: Network,
    pub(crate) hosts: BTreeMap<NodeId, Host>,
    /// The hosts in the order in which they joined; the first ones are managers.
    pub(crate) ids: Vec<NodeId>,
    /// Every change of a member's state, as (time, observer, member, state).
    pub(crate) seen: Vec<(Duration, NodeId, NodeId, MemberState)>,
    pub(crate) now: Instant,
    start: Instant,
}

impl World {
    /// A cluster of `count` running hosts, `managers` of them managers, that has been up for three
    /// seconds.
    pub(crate) fn new(seed: u64, count: usize, managers: usize) -> Self {
        let start = Instant::now();
        let mut world = Self {
            rng: StdRng::seed_from_u64(seed),
            network: Network::new(),
            hosts: BTreeMap::new(),
            ids: Vec::new(),
            seen: Vec::new(),
            now: start,
            start,
        };
        world.found();
        for index in 1..count {
            let role = if index < managers { Role::Manager } else { Role::Worker };
            world.join(role);
        }
        world.run(Duration::from_secs(3));
        world
    }

    fn found(&mut self) {
        let key = self.new_key();
        let recovery = self.new_key().public();
        let params = GenesisParams::new("sim", recovery, self.rng.random());
        let at = Hlc::from_unix_ms(self.unix_ms());
        let (record, _) = genesis::create(params, &key, at).expect("a good name");
        let id = key.id();
        self.hosts.insert(id, Host::new(key, AdmissionChain(vec![record.clone()]), [record]));
        self.ids.push(id);
        self.start(id);
    }

    /// Adds a host through the first manager, which gives it all records.
    pub(crate) fn join(&mut self, role: Role) -> NodeId {
        let key = self.new_key();
        let (id, manager) = (key.id(), self.ids[0]);
        let draft = self.replica(manager).admission(key.public(), role, AdmissionMethod::Approval);
        let admission = self.write(manager, vec![draft]).remove(0);
        let issuer = &self.hosts[&manager];
        let mut admission_chain = issuer.admission_chain.clone();
        admission_chain.0.push(admission);
        let records: Vec<_> = issuer.disk.values().cloned().collect();
        self.hosts.insert(id, Host::new(key, admission_chain, records));
        self.ids.push(id);
        self.start(id);
        id
    }

    /// Starts a process again.
    pub(crate) fn start(&mut self, id: NodeId) {
        self.start_as(id, false);
    }

    /// Starts a process after its host was booted.
    pub(crate) fn boot(&mut self, id: NodeId) {
        self.start_as(id, true);
    }

    fn start_as(&mut self, id: NodeId, booted: bool) {
        let (now, unix_ms, seed) = (self.now, self.unix_ms(), self.rng.random());
        self.host(id).start(now, unix_ms, seed, booted);
        self.drain(id);
    }

    /// Kills a host's process, as in a power failure.
    pub(crate) fn kill(&mut self, id: NodeId) {
        self.host(id).replica = None;
    }

    pub(crate) fn host(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).expect("a host")
    }

    pub(crate) fn replica(&mut self, id: NodeId) -> &mut Replica {
        self.host(id).replica.as_mut().expect("it runs")
    }

    pub(crate) fn running(&self) -> Vec<NodeId> {
        let running = self.hosts.iter().filter(|(_, host)| host.replica.is_some());
        running.map(|(id, _)| *id).collect()
    }

    pub(crate) fn write(&mut self, id: NodeId, drafts: Vec<Draft>) -> Vec<Record> {
        let (now, unix_ms) = (self.now, self.unix_ms());
        let records = self.host(id).write(now, unix_ms, drafts);
        self.drain(id);
        records
    }

    /// Makes `manager` create a network.
    pub(crate) fn create_network(&mut self, manager: NodeId, name: &str) -> NetworkId {
        let body = NetworkBody {
            creator: manager,
            subnet4: Some("10.128.0.0/16".parse().expect("a prefix")),
            vni: 0x10_0000 + self.rng.random_range(0..1000),
            nonce: self.rng.random(),
            ..support::network(&Writer::new(1), 0)
        };
        let network = body.id();
        let settings = NetworkSettings::new(network, name, manager);
        self.write(manager, vec![body.draft(), settings.draft()]);
        network
    }

    /// An endpoint with a random id, not written.
    pub(crate) fn endpoint(&mut self, network: NetworkId, name: String) -> EndpointBody {
        EndpointBody {
            id: EndpointId::from_bytes(self.rng.random()),
            mac: MacAddr(self.rng.random()),
            ipv4: Some(Ipv4Addr::from(0x0a80_0000 + self.rng.random_range(2..65_000))),
            ..support::endpoint(0, network, &name)
        }
    }

    /// Lets `time` pass.
    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end) {}
    }

    /// Lets time pass until `done`; fails after `limit`.
    pub(crate) fn eventually(
        &mut self,
        limit: Duration,
        what: &str,
        done: impl Fn(&mut Self) -> bool,
    ) {
        let end = self.now + limit;
        while !done(self) {
            assert!(self.now < end, "not after {limit:?}: {what}\n{}", self.report());
            self.run(Duration::from_millis(100));
        }
    }

    /// Whether all running hosts hold the same complete logs and derive the same state.
    pub(crate) fn is_converged(&mut self) -> bool {
        let ids = self.running();
        let held: Vec<_> = ids.iter().map(|id| self.held(*id)).collect();
        let whole = held.iter().flatten().all(|(_, head, complete, _)| head == complete);
        if !whole || held.windows(2).any(|pair| pair[0] != pair[1]) {
            return false;
        }
        let read = |id: &NodeId| {
            let mut state = (*self.replica(*id).state()).clone();
            // Rejected records may have reached only one host.
            state.refused.clear();
            state
        };
        let states: Vec<_> = ids.iter().map(read).collect();
        states.windows(2).all(|pair| pair[0] == pair[1])
    }

    /// Asserts that every running host's disk holds the records that its replica needs, and no
    /// obsolete ones.
    pub(crate) fn check_disks(&mut self) {
        for id in self.running() {
            let host = &self.hosts[&id];
            let store = host.replica.as_ref().expect("it runs").store();
            let mut needed = BTreeMap::new();
            for (origin, log) in store.logs() {
                for record in log.live().chain(log.head()) {
                    needed.insert((origin, record.record_key()), record.clone());
                }
            }
            assert!(host.disk == needed, "disk of {id}: {:?}, not {needed:?}", host.disk);
        }
    }

    /// How `observer` sees `node`.
    pub(crate) fn state_of(&mut self, observer: NodeId, node: NodeId) -> Option<MemberState> {
        let members = self.replica(observer).members();
        members.0.get(&node).map(|member| member.state)
    }

    /// Whether every running host sees every other running one alive.
    pub(crate) fn all_alive(&mut self) -> bool {
        let ids = self.running();
        let pairs = ids.iter().flat_map(|a| ids.iter().map(move |b| (*a, *b)));
        let mut pairs = pairs.filter(|(a, b)| a != b);
        pairs.all(|(a, b)| self.state_of(a, b) == Some(MemberState::Alive))
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.now - self.start
    }

    pub(crate) fn unix_ms(&self) -> u64 {
        1_700_000_000_000 + self.elapsed().as_millis() as u64
    }

    fn held(&mut self, id: NodeId) -> Vec<LogSummary> {
        let state = self.replica(id).state();
        let store = self.replica(id).store();
        let log = |(origin, log): (NodeId, &gossip::Log)| {
            let head = log.head().map_or((0, 0), Record::at);
            // Only part of a removed node's log is retained, so no head proves it complete.
            let complete = if state.removed.contains_key(&origin) { head } else { log.complete() };
            (origin, head, complete, log.digest())
        };
        store.logs().map(log).collect()
    }

    fn report(&mut self) -> String {
        let mut lines = Vec::new();
        for id in self.running() {
            let held: Vec<_> = self.held(id);
            let log = |(origin, head, complete, root): &LogSummary| {
                let (origin, root) = (&origin.to_string()[..4], &root.to_string()[..4]);
                format!("{origin} {complete:?}/{head:?} {root}")
            };
            let logs: Vec<_> = held.iter().map(log).collect();
            lines.push(format!("{}: {}", &id.to_string()[..4], logs.join(", ")));
        }
        lines.join("\n")
    }

    /// Processes the next event that is due by `end`. Returns `false` if there is none.
    fn step(&mut self, end: Instant) -> bool {
        let timers = self.hosts.iter().filter_map(|(id, host)| {
            let at = host.replica.as_ref().and_then(Replica::poll_timeout);
            at.map(|at| (at, *id))
        });
        let timer = timers.min();
        let timer_at = timer.map(|(at, _)| at);
        let delivery_at = self.network.next_at();
        let Some(at) = timer_at.into_iter().chain(delivery_at).min().filter(|at| *at <= end) else {
            self.now = end;
            return false;
        };
        self.now = self.now.max(at);
        match timer {
            Some((due, id)) if delivery_at.is_none_or(|delivery| due < delivery) => {
                let now = self.now;
                self.replica(id).handle_timeout(now);
                self.write_due(id);
                self.drain(id);
            }
            _ => {
                if let Some(delivery) = self.network.take(self.now) {
                    self.deliver(delivery);
                }
            }
        }
        true
    }

    fn deliver(&mut self, delivery: Delivery) {
        let (now, unix_ms) = (self.now, self.unix_ms());
        let to = match &delivery {
            Delivery::Swim { to, .. }
            | Delivery::Push { to, .. }
            | Delivery::Request { to, .. }
            | Delivery::Reply { to, .. } => *to,
            Delivery::Failed { asker, .. } => *asker,
        };
        let Some(replica) = self.host(to).replica.as_mut() else {
            if let Delivery::Request { from, to, .. } = delivery {
                self.network.fail(now, from, to);
            }
            return;
        };
        match delivery {
            Delivery::Swim { from, packet, .. } => replica.handle_swim(now, from, &packet),
            Delivery::Push { from, records, .. } => {
                replica.handle_push(now, unix_ms, from, records);
            }
            Delivery::Request { from, to, request } => {
                let reply = replica.handle_request(now, from, request);
                let reply = Delivery::Reply { from: to, to: from, reply };
                self.network.put_delayed(now, &mut self.rng, reply);
            }
            Delivery::Reply { from, reply, .. } => {
                replica.handle_reply(now, unix_ms, from, reply);
            }
            Delivery::Failed { to: peer, .. } => replica.handle_failed(now, peer),
        }
        self.drain(to);
    }

    /// Writes the replica's pending drafts. Like a driver, it checks periodically, not on every
    /// packet.
    fn write_due(&mut self, id: NodeId) {
        let (now, unix_ms) = (self.now, self.unix_ms());
        let host = self.hosts.get_mut(&id).expect("a host");
        let due = host.due();
        if !due.is_empty() {
            host.write(now, unix_ms, due);
        }
    }

    fn drain(&mut self, id: NodeId) {
        let (now, elapsed) = (self.now, self.elapsed());
        let host = self.hosts.get_mut(&id).expect("a host");
        while let Some(transmit) = host.replica.as_mut().and_then(Replica::poll_transmit) {
            self.network.send(now, &mut self.rng, id, transmit);
        }
        for node in host.drain_events() {
            let members = host.replica.as_ref().map(Replica::members);
            let member = members.and_then(|members| members.0.get(&node).cloned());
            if let Some(member) = member {
                self.seen.push((elapsed, id, node, member.state));
            }
        }
    }

    fn new_key(&mut self) -> NodeKey {
        NodeKey::from_seed(self.rng.random())
    }
}

/// A log's origin, head, complete head and digest.
type LogSummary = (NodeId, LogPosition, LogPosition, gossip::Hash);
