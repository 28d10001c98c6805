//! A simulated cluster: its hosts, the underlay between them, and the loop over the event heap.

mod convergence;
mod driver;
mod faults;
mod handshake;
mod process;
mod transport;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use gossip::node::ProvedAddresses;
use gossip::{Draft, EndpointId, Loaded, MemberState, NodeId, Replica, ReplicaConfig, Store};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::process::Process;
use self::transport::{Connection, Flight};
use crate::cluster::{Cluster, Identity, Networks, START_MS};
use crate::disk::{Disk, Image};
use crate::invariants::{Checker, Violation};
use crate::network::{HostId, Network, address_of};
use crate::queue::{Queue, Time};
use crate::settings::Settings;

pub(crate) struct World {
    pub(crate) settings: Settings,
    pub(crate) rng: StdRng,
    pub(crate) network: Network,
    pub(crate) networks: Networks,
    pub(crate) hosts: Vec<Host>,
    pub(crate) checker: Rc<RefCell<Checker>>,
    /// Whether the hosts start and stop endpoints.
    pub(crate) has_workload: Rc<Cell<bool>>,
    /// Whether the workload includes creating and removing networks.
    pub(crate) changes_networks: Rc<Cell<bool>>,
    /// The observations that the scenario has not consumed yet.
    pub(crate) observations: Vec<Observation>,
    /// A hash of all events so far, with the content of their messages.
    pub(crate) trace: u64,
    pub(crate) events: u64,
    /// The `Instant` that stands for time zero. Only differences between instants are used.
    epoch: Instant,
    queue: Queue<Event>,
    host_of: BTreeMap<NodeId, HostId>,
    connections: HashMap<u64, Connection>,
    /// The counter that numbers processes, connections and exchanges.
    serial: u64,
    /// The hosts whose removal has converged, in the order in which the audits found them.
    removed: Vec<HostId>,
}

pub(crate) struct Host {
    pub(crate) identity: Identity,
    pub(crate) membership: Membership,
    /// Whether its kernel runs, and so replies to probes.
    pub(crate) is_powered: bool,
    /// The factor on its processor and disk times.
    pub(crate) slowdown: u32,
    /// How far its wall clock is ahead.
    pub(crate) skew_ms: i64,
    pub(crate) gossip_bytes: u64,
    pub(crate) probe_bytes: u64,
    disk: Disk,
    /// The address of the manager that admitted it during the run.
    contact: Option<SocketAddr>,
    /// How many entries of `World::removed` this host is known to have stored durably.
    known_removals: usize,
    /// The IDs of the nodes and networks whose removal its current disk has held.
    stored_removals: BTreeSet<[u8; 16]>,
    /// `None` while the agent is stopped, and during its turn.
    process: Option<Box<Process>>,
}

/// A host's intended membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Membership {
    Joining,
    Member,
    Removed,
}

/// Something that a host has noticed.
pub(crate) struct Observation {
    pub(crate) at: Time,
    pub(crate) host: HostId,
    pub(crate) what: Change,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// SWIM's verdict on a member.
    Member(HostId, MemberState),
    /// The published state has a new endpoint.
    Endpoint(EndpointId),
    /// The host withholds a peer's DNS records.
    Unreachable(HostId),
}

/// One run of an agent on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ProcessId {
    host: HostId,
    serial: u64,
}

enum Event {
    Wake(ProcessId),
    Datagram { from: HostId, to: HostId, bytes: Vec<u8> },
    Input(ProcessId, Input),
    Arrival(Box<Flight>),
    Retransmission(Box<Flight>),
    IdleCheck(u64),
}

/// Work that waits for a process's core.
enum Input {
    Flight(Box<Flight>),
    Closed { connection: u64, says_removed: bool },
    StreamTimeout { connection: u64, sent: Time, exchange: Option<u64> },
    DialTimeout(gossip::node::DialId),
    Flushed,
    ProbeReply(NodeId),
    Write(Vec<Draft>),
    Admit(HostId),
    Remove(NodeId),
    TrustDisk,
}

impl World {
    /// A converged cluster. The agents start within half a second, so that their timers are not in
    /// phase.
    pub(crate) fn new(settings: Settings) -> Self {
        let (epoch, mut rng) = (Instant::now(), StdRng::seed_from_u64(settings.seed));
        let Cluster { identities, networks, records } = Cluster::new(&settings, epoch, &mut rng);
        let address =
            |(host, identity): (_, &Identity)| (identity.node, vec![address_of(host).ip()]);
        let addresses: ProvedAddresses = identities.iter().enumerate().map(address).collect();
        let mut image = Image { addresses, ..Image::default() };
        image.insert(records.iter().cloned());
        let store = Store::load(records[0].clone(), records.clone()).expect("a genesis");
        let loaded = Loaded::new(store).running(epoch, START_MS);
        let mut world = Self {
            network: Network::new(settings.loss, StdRng::from_rng(&mut rng)),
            settings,
            rng,
            networks,
            hosts: Vec::new(),
            checker: Rc::default(),
            has_workload: Rc::default(),
            changes_networks: Rc::default(),
            observations: Vec::new(),
            trace: 0,
            events: 0,
            epoch,
            queue: Queue::new(),
            host_of: BTreeMap::new(),
            connections: HashMap::new(),
            serial: 0,
            removed: Vec::new(),
        };
        for identity in identities {
            world.add_host(identity, Membership::Member, image.clone());
        }
        for record in &records {
            world.checker.borrow_mut().sent(world.host_of[&record.origin], record, || true);
        }
        for host in 0..world.hosts.len() {
            let at = Duration::from_micros(world.rng.random_range(0..500_000));
            let Identity { key, chain, .. } = &world.hosts[host].identity;
            let config =
                ReplicaConfig { key: key.clone(), admission_chain: chain.clone(), booted: false };
            let seed = world.rng.random();
            let replica = Replica::from_loaded(config, loaded.clone(), epoch + at, START_MS, seed);
            world.launch(host, at, replica, image.addresses.clone());
        }
        world
    }

    pub(crate) fn now(&self) -> Time {
        self.queue.now()
    }

    /// Lets `duration` pass.
    pub(crate) fn run(&mut self, duration: Duration) -> Result<(), Violation> {
        let end = self.now() + duration;
        loop {
            if let Some((invariant, detail)) = self.checker.borrow_mut().failure.take() {
                let (seed, at) = (self.settings.seed, self.now());
                return Err(Violation { invariant, seed, at, detail });
            }
            let Some(event) = self.queue.pop(end) else { return Ok(()) };
            self.events += 1;
            self.hash(self.now().as_nanos() as u64);
            self.dispatch(event);
        }
    }

    /// Asks a host's agent to write records. Nothing happens if it is stopped.
    pub(crate) fn write(&mut self, host: HostId, drafts: Vec<Draft>) {
        self.request(host, Input::Write(drafts));
    }

    /// Makes the workloads of a probing host send traffic to these peers.
    pub(crate) fn set_traffic(&mut self, host: HostId, peers: &[HostId]) {
        let peers = peers.iter().map(|peer| self.hosts[*peer].identity.node).collect();
        if let Some(prober) =
            self.hosts[host].process.as_mut().and_then(|process| process.prober.as_mut())
        {
            prober.traffic = peers;
        }
    }

    pub(crate) fn is_running(&self, host: HostId) -> bool {
        self.hosts[host].process.is_some()
    }

    fn add_host(&mut self, identity: Identity, membership: Membership, image: Image) -> HostId {
        self.host_of.insert(identity.node, self.hosts.len());
        self.hosts.push(Host {
            disk: Disk::new(identity.node, image),
            identity,
            membership,
            is_powered: false,
            slowdown: self.settings.slowdown,
            skew_ms: 0,
            gossip_bytes: 0,
            probe_bytes: 0,
            contact: None,
            known_removals: 0,
            stored_removals: BTreeSet::new(),
            process: None,
        });
        self.hosts.len() - 1
    }

    fn dispatch(&mut self, event: Event) {
        let now = self.now();
        match event {
            Event::Wake(id) => {
                if let Some(process) =
                    self.process(id).filter(|process| process.wake_at == Some(now))
                {
                    process.wake_at = None;
                    self.wake(id.host);
                }
            }
            Event::Datagram { from, to, bytes } => {
                self.hash_tail(&bytes);
                let Some(process) = &mut self.hosts[to].process else { return };
                if process.datagrams.len() < DATAGRAM_QUEUE {
                    process.datagrams.push_back((address_of(from), bytes));
                }
                self.wake(to);
            }
            Event::Input(id, input) => {
                if let Some(process) = self.process(id) {
                    process.inputs.push_back(input);
                    self.wake(id.host);
                }
            }
            Event::Arrival(flight) => self.arrive(flight),
            Event::Retransmission(flight) => {
                if self.process(flight.from).is_some() {
                    self.transmit(now, flight);
                }
            }
            Event::IdleCheck(connection) => self.close_if_idle(connection),
        }
    }

    fn request(&mut self, host: HostId, input: Input) {
        if let Some(process) = &self.hosts[host].process {
            self.queue.push(self.now(), Event::Input(process.id, input));
        }
    }

    /// Looks up a process. Returns `None` if it has exited.
    fn process(&mut self, id: ProcessId) -> Option<&mut Process> {
        self.hosts[id.host].process.as_deref_mut().filter(|process| process.id == id)
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn hash(&mut self, value: u64) {
        self.trace = (self.trace.rotate_left(23) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    /// Adds a message's last eight bytes to the trace hash. That is enough, because datagrams and
    /// records end in a tag or signature over their content.
    fn hash_tail(&mut self, bytes: &[u8]) {
        self.hash(bytes.last_chunk().map_or(0, |tail| u64::from_le_bytes(*tail)));
    }
}

/// The real driver drops datagrams when this many wait.
const DATAGRAM_QUEUE: usize = 1024;
