//! A minimal driver: a few nodes, a network without latency, and disks that flush at once.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use types::NodeId;

use crate::body::{AdmissionMethod, HubLink, NodeFacts, Role};
use crate::genesis::{self, GenesisParams};
use crate::hlc::Hlc;
use crate::keys::{NodeKey, SealKey};
use crate::level::Level;
use crate::node::{
    Admission, CloseReason, ConnectionId, DialId, DialResult, DiskChange, Environment, Handshake,
    JoinBundle, Node, NodeConfig, Output, ProvedAddresses, Refusal, RequestId,
};
use crate::replica::{Replica, ReplicaConfig};
use crate::trust::AdmissionChain;

/// An environment that a test controls.
pub(in crate::node) struct TestHost {
    pub(in crate::node) now: Instant,
    pub(in crate::node) busy: BTreeSet<ConnectionId>,
    pub(super) unroutable: BTreeSet<SocketAddr>,
    pub(super) route_lookups: Cell<usize>,
    epoch: Instant,
    source: IpAddr,
}

impl TestHost {
    pub(in crate::node) fn new() -> Self {
        Self::at(Instant::now(), 0)
    }

    fn at(epoch: Instant, index: usize) -> Self {
        let (busy, unroutable, route_lookups) = Default::default();
        Self { now: epoch, busy, unroutable, route_lookups, epoch, source: address(index).ip() }
    }
}

impl Environment for TestHost {
    fn now(&self) -> Instant {
        self.now
    }

    fn unix_ms(&self) -> u64 {
        1_000_000 + (self.now - self.epoch).as_millis() as u64
    }

    fn source_toward(&self, to: SocketAddr) -> Option<IpAddr> {
        self.route_lookups.set(self.route_lookups.get() + 1);
        (!self.unroutable.contains(&to)).then_some(self.source)
    }

    fn is_busy(&self, connection: ConnectionId) -> bool {
        self.busy.contains(&connection)
    }
}

/// How a host is attached to the network.
#[derive(Default)]
pub(super) struct Uplink {
    /// The addresses that it advertises after its first.
    pub(super) others: Vec<SocketAddr>,
    /// Its NAT mapping, which is then the only address that reaches it.
    pub(super) nat: Option<SocketAddr>,
}

pub(super) struct Host {
    pub(super) node: Node,
    pub(super) env: TestHost,
    pub(super) is_cut_off: bool,
    pub(super) flushes: usize,
    pub(super) datagrams_sent: usize,
    /// Whether each answered write succeeded.
    pub(super) written: BTreeMap<RequestId, bool>,
    pub(super) uplink: Uplink,
    admitted: Option<JoinBundle>,
}

impl Host {
    /// Takes the outputs without acting on them.
    pub(super) fn outputs(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.node.poll_output(&mut self.env)).collect()
    }
}

pub(super) struct Cluster {
    pub(super) hosts: Vec<Host>,
    /// The senders and receivers between which dials and datagrams to the first address are lost.
    pub(super) broken_paths: BTreeSet<[usize; 2]>,
    epoch: Instant,
    now: Instant,
    /// The two hosts of each connection, by its id.
    connections: Vec<[usize; 2]>,
}

/// The first address that a host advertises.
pub(super) fn address(index: usize) -> SocketAddr {
    ([192, 0, 2, index as u8 + 1], 7947).into()
}

/// A host's address on a VPN, which NAT does not translate.
pub(super) fn vpn_address(index: usize) -> SocketAddr {
    ([10, 99, 0, index as u8 + 1], 7947).into()
}

fn is_on_vpn(address: SocketAddr) -> bool {
    matches!(address.ip(), IpAddr::V4(ip) if ip.octets().starts_with(&[10, 99]))
}

fn key(index: usize) -> NodeKey {
    NodeKey::from_seed([index as u8 + 1; 32])
}

impl Cluster {
    /// A converged cluster of a first manager, and the nodes that it has admitted with these roles.
    pub(super) fn with_roles(roles: &[Role]) -> Self {
        let now = Instant::now();
        let mut cluster = Self {
            hosts: Vec::new(),
            broken_paths: BTreeSet::new(),
            epoch: now,
            now,
            connections: Vec::new(),
        };
        let params = GenesisParams::new("test", key(200).public(), [0; 32]);
        let (genesis, _) = genesis::create(params, &key(0), Hlc::from_unix_ms(1)).unwrap();
        let admission_chain = AdmissionChain(vec![genesis]);
        let bundle = JoinBundle { admission_chain, records: Vec::new(), manager: key(0).id() };
        cluster.start(bundle, Vec::new(), Uplink::default());
        for role in roles {
            cluster.join(0, *role, |_| {});
        }
        cluster.run(Duration::from_secs(5));
        cluster
    }

    pub(super) fn id(&self, index: usize) -> NodeId {
        self.hosts[index].node.id()
    }

    /// Admits and starts a node, and returns its index.
    pub(super) fn join(&mut self, manager: usize, role: Role, set: impl Fn(&mut Uplink)) -> usize {
        let (index, mut uplink) = (self.hosts.len(), Uplink::default());
        set(&mut uplink);
        let (key, via) = (key(index).public(), AdmissionMethod::Approval);
        self.hosts[manager].node.admit(Admission::Direct { key, role, via });
        self.settle();
        let bundle = self.hosts[manager].admitted.take().unwrap();
        self.start(bundle, vec![address(manager)], uplink);
        index
    }

    fn start(&mut self, bundle: JoinBundle, contacts: Vec<SocketAddr>, uplink: Uplink) {
        let (index, JoinBundle { admission_chain, records, .. }) = (self.hosts.len(), bundle);
        let mut env = TestHost { now: self.now, ..TestHost::at(self.epoch, index) };
        let random = [index as u8 + 1; 32];
        let seal = SealKey::from_bytes([index as u8 + 101; 32]);
        let config = ReplicaConfig {
            key: key(index),
            admission_chain: admission_chain.clone(),
            booted: true,
        };
        let replica = Replica::new(config, records, env.now, env.unix_ms(), index as u64).unwrap();
        let facts = NodeFacts {
            name: format!("h{index}"),
            advertise: address(index),
            others: uplink.others.clone(),
            seal: seal.public(),
            version: "0".into(),
            level: Some(Level::CURRENT),
            hub_link: Some(HubLink { key: seal.hub_key().public(), gossip_port: 7947 }),
        };
        let (verified, proved) = (admission_chain.verify().unwrap(), ProvedAddresses::new());
        let config = NodeConfig {
            admission_chain,
            verified,
            seal,
            agree: SealKey::agree,
            facts,
            contacts,
            proved,
            random,
        };
        self.hosts.push(Host {
            node: Node::new(&mut env, config, replica),
            env,
            is_cut_off: false,
            flushes: 0,
            datagrams_sent: 0,
            written: BTreeMap::new(),
            uplink,
            admitted: None,
        });
        self.settle();
    }

    /// Moves the clocks without firing a timer.
    pub(super) fn advance(&mut self, by: Duration) {
        self.now += by;
        self.hosts.iter_mut().for_each(|host| host.env.now = self.now);
    }

    pub(super) fn run(&mut self, duration: Duration) {
        const STEP: Duration = Duration::from_millis(20);
        for _ in 0..duration.as_millis() / STEP.as_millis() {
            self.advance(STEP);
            self.hosts.iter_mut().for_each(|host| host.node.handle_timeout(&mut host.env));
            self.settle();
        }
    }

    /// Acts on outputs until there are none.
    pub(super) fn settle(&mut self) {
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            for index in 0..self.hosts.len() {
                for output in self.hosts[index].outputs() {
                    self.act(index, output);
                    is_busy = true;
                }
            }
        }
    }

    /// A handshake with the host `of`, seen at `address`.
    pub(super) fn handshake(&self, of: usize, id: ConnectionId, address: SocketAddr) -> Handshake {
        let peer = self.hosts[of].node.hello().clone();
        Handshake { connection: id, address, observed: None, level: Level::CURRENT, peer }
    }

    fn act(&mut self, from: usize, output: Output) {
        let sender = self.id(from);
        match output {
            Output::Datagram { to, bytes } => {
                self.hosts[from].datagrams_sent += 1;
                let source = self.source_toward(from, to);
                if let Some(to) = self.reached_at(from, to) {
                    let Host { node, env, .. } = &mut self.hosts[to];
                    node.handle_datagram(env, source, &bytes);
                }
            }
            Output::Push { connection, records, .. } => {
                if let Some(Host { node, env, .. }) = self.other_end(from, connection) {
                    node.handle_push(env, sender, records);
                }
            }
            Output::Request { connection, to, request } => {
                let peer = self.other_end(from, connection);
                let reply =
                    peer.map(|peer| peer.node.handle_request(&mut peer.env, sender, request));
                let Host { node, env, .. } = &mut self.hosts[from];
                let unix_ms = env.unix_ms();
                match reply {
                    Some(reply) => node.handle_reply(env, to, reply, unix_ms),
                    None => node.handle_failed(env, to),
                }
            }
            Output::Dial { dial, address } => self.dial(from, dial, address),
            Output::Close { connection, reason } => {
                if let Some(Host { node, env, .. }) = self.other_end(from, connection) {
                    node.handle_closed(env, connection, reason == CloseReason::Removed);
                }
            }
            Output::Disk(DiskChange::Flush) => {
                let Host { node, env, flushes, .. } = &mut self.hosts[from];
                *flushes += 1;
                node.handle_flushed(env);
            }
            Output::Written { request, result } => {
                self.hosts[from].written.insert(request, result.is_ok());
            }
            Output::Admitted { result, .. } => self.hosts[from].admitted = result.ok(),
            _ => {}
        }
    }

    fn dial(&mut self, from: usize, dial: DialId, address: SocketAddr) {
        let result = self.reached_at(from, address).map_or(DialResult::Failed, |to| {
            let id = ConnectionId(self.connections.len() as u64);
            self.connections.push([from, to]);
            let source = self.source_toward(from, address);
            let incoming = self.handshake(from, id, source);
            let reply =
                Handshake { observed: Some(source.ip()), ..self.handshake(to, id, address) };
            let Host { node, env, .. } = &mut self.hosts[to];
            match node.handle_incoming(env, incoming) {
                Ok(()) => DialResult::Connected(Box::new(reply)),
                Err(Refusal::Removed(records)) => DialResult::Removed { by: node.id(), records },
                Err(_) => DialResult::Failed,
            }
        });
        let Host { node, env, .. } = &mut self.hosts[from];
        node.handle_dialled(env, dial, result);
    }

    fn source_of(&self, index: usize) -> SocketAddr {
        self.hosts[index].uplink.nat.unwrap_or(address(index))
    }

    /// The relay address of a host, as it knows it.
    pub(super) fn relay_address(&self, index: usize) -> Option<SocketAddr> {
        self.hosts[index].node.state().relay_address(self.id(index))
    }

    fn source_toward(&self, from: usize, to: SocketAddr) -> SocketAddr {
        let Host { node, uplink, .. } = &self.hosts[from];
        let relay = self.relay_address(from);
        let relay = relay.filter(|_| node.state().relay_subnet().contains(&to.ip()));
        let vpn = uplink.others.iter().copied().find(|own| is_on_vpn(*own) && is_on_vpn(to));
        relay.or(vpn).unwrap_or(self.source_of(from))
    }

    fn reached_at(&self, from: usize, at: SocketAddr) -> Option<usize> {
        let has = |to: &usize| {
            self.source_of(*to) == at && !self.broken_paths.contains(&[from, *to])
                || self.hosts[*to].uplink.others.contains(&at)
                || self.relay_address(*to) == Some(at)
        };
        (0..self.hosts.len()).find(has).filter(|to| self.is_connected(from, *to))
    }

    fn other_end(&mut self, from: usize, connection: ConnectionId) -> Option<&mut Host> {
        let to = self.connections[connection.0 as usize].into_iter().find(|end| *end != from)?;
        self.is_connected(from, to).then(|| &mut self.hosts[to])
    }

    fn is_connected(&self, a: usize, b: usize) -> bool {
        !self.hosts[a].is_cut_off && !self.hosts[b].is_cut_off
    }
}
