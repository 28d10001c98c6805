//! Loads the eBPF object, and reads and writes its maps.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use aya::maps::{Array, HashMap, Map, MapData};
use aya::programs::{SchedClassifier, TestRun, TestRunOptions};
use aya::{Ebpf, EbpfLoader, include_bytes_aligned};
use fastpath_core::flow::{Flow, FlowKey, MAX_PROVISIONAL};
use fastpath_core::tables::{
    BackendBytes, BackendKey, Endpoint, EndpointKey, Flag, KernelFeatures, Network, Rule,
};
use fastpath_core::wire::Address;
use ipnet::IpNet;

use crate::desired::Key;
use crate::error::Error;
use crate::features::Features;
use crate::layout::{self, BackendTraffic, Connection};
use crate::loader::{Loaded, errno, load_program, maps_of, take_map};

const BACKEND_BYTES: &str = "backend_bytes";
/// As that of the routers' counters.
const COUNTER_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

type Counters = HashMap<MapData, BackendKey, BackendBytes>;

/// The programs in `bpf/src/main.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Program {
    FromEndpoint,
    FromUnderlay,
    FromHandoff,
    ToUnderlay,
    FromTunnel,
    FromUplink,
    FromRouter,
}

impl Program {
    const ALL: [Self; 7] = [
        Self::FromEndpoint,
        Self::FromUnderlay,
        Self::FromHandoff,
        Self::ToUnderlay,
        Self::FromTunnel,
        Self::FromUplink,
        Self::FromRouter,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::FromEndpoint => "from_endpoint",
            Self::FromUnderlay => "from_underlay",
            Self::FromHandoff => "from_handoff",
            Self::ToUnderlay => "to_underlay",
            Self::FromTunnel => "from_tunnel",
            Self::FromUplink => "from_uplink",
            Self::FromRouter => "from_router",
        }
    }

    /// The name of its filter. Agents recognise the filters of another version by these names, so
    /// they must not change.
    pub(crate) fn filter_name(self) -> &'static str {
        match self {
            Self::FromTunnel | Self::FromUplink => Self::FromEndpoint.name(),
            _ => self.name(),
        }
    }

    /// The program with this name, if packets enter the fast path through it.
    pub(crate) fn entry_point(name: &str) -> Option<Self> {
        let program = Self::ALL.into_iter().find(|program| program.name() == name);
        program.filter(|program| !matches!(program, Self::FromHandoff | Self::ToUnderlay))
    }
}

pub(crate) struct Object {
    /// In the order of `Program::ALL`.
    programs: Vec<Loaded>,
    networks: Array<MapData, Network>,
    endpoints: HashMap<MapData, EndpointKey, Endpoint>,
    /// The serial number of the latest entry in `endpoints`.
    serial: u32,
    rules: HashMap<MapData, Rule, u8>,
    flows: HashMap<MapData, FlowKey, Flow>,
    provisional: HashMap<MapData, FlowKey, u8>,
    lease: Array<MapData, u64>,
    backend_bytes: Counters,
    /// Each counter's value at the last check, and since when it has had that value.
    idle_counters: BTreeMap<(BackendKey, BackendBytes), Instant>,
    pub(crate) features: Features,
    used_peers: HashMap<MapData, Address, u8>,
}

impl Object {
    pub(crate) fn load() -> Result<Self, Error> {
        let mut ebpf = EbpfLoader::new()
            .load(include_bytes_aligned!("../bpf/fastpath.o"))
            .map_err(|e| Error::new("cannot create the eBPF maps", &e))?;
        let programs = Program::ALL
            .into_iter()
            .map(|program| load_program(&mut ebpf, program.name(), program.filter_name()));
        let programs = programs.collect::<Result<_, _>>()?;
        let features = Features::detect(probe(&mut ebpf) == Some(true));
        let mut in_kernel: Array<MapData, KernelFeatures> = take_map(&mut ebpf, "kernel_features")?;
        let written = in_kernel.set(0, &features.for_programs(), 0);
        written.map_err(|e| Error::new("cannot write the eBPF map of kernel features", &e))?;
        Ok(Self {
            programs,
            features,
            serial: 0,
            rules: take_map(&mut ebpf, "rules")?,
            flows: take_map(&mut ebpf, "flows")?,
            provisional: take_map(&mut ebpf, "provisional")?,
            lease: take_map(&mut ebpf, "lease")?,
            backend_bytes: take_map(&mut ebpf, BACKEND_BYTES)?,
            idle_counters: BTreeMap::new(),
            networks: take_map(&mut ebpf, "networks")?,
            endpoints: take_map(&mut ebpf, "endpoints")?,
            used_peers: take_map(&mut ebpf, "used_peers")?,
        })
    }

    pub(crate) fn program(&self, program: Program) -> &Loaded {
        &self.programs[program as usize]
    }

    pub(crate) fn network(&self, slot: u16) -> Result<Network, Error> {
        let read = self.networks.get(&slot.into(), 0);
        read.map_err(|e| Error::new("cannot read the eBPF map of networks", &e))
    }

    pub(crate) fn set_network(&mut self, slot: u16, value: Network) -> Result<(), Error> {
        let written = self.networks.set(slot.into(), &value, 0);
        written.map_err(|e| Error::new("cannot write the eBPF map of networks", &e))
    }

    /// The entries, without the fields that [`Self::set_endpoint`] and the programs fill in.
    pub(crate) fn endpoints(&self) -> Result<BTreeMap<Key, Endpoint>, Error> {
        let entries = self.endpoints.iter();
        let entries = entries.map(|entry| {
            entry.map(|(key, value)| {
                (layout::parse_key(key), Endpoint { serial: 0, used_at: 0, ..value })
            })
        });
        let entries: Result<_, _> = entries.collect();
        entries.map_err(|e| Error::new("cannot read the eBPF map of endpoints", &e))
    }

    /// Empties the map of used peers, and returns their VTEPs.
    pub(crate) fn take_used_peers(&mut self) -> Result<Vec<IpAddr>, Error> {
        let failed = |e| Error::new("cannot read the eBPF map of used peers", &e);
        let keys: Vec<_> = self.used_peers.keys().collect::<Result<_, _>>().map_err(failed)?;
        keys.iter().try_for_each(|key| self.used_peers.remove(key)).map_err(failed)?;
        Ok(keys.into_iter().map(IpAddr::from).collect())
    }

    /// Returns `false` if the map is full.
    pub(crate) fn set_endpoint(&mut self, key: Key, value: Endpoint) -> Result<bool, Error> {
        self.serial = self.serial.wrapping_add(1);
        let numbered = Endpoint { serial: self.serial, ..value };
        match self.endpoints.insert(&layout::key(key), &numbered, 0) {
            Ok(()) => Ok(true),
            Err(e) if errno(&e) == Some(libc::E2BIG) => Ok(false),
            Err(e) => Err(Error::new(format!("cannot add the fast path entry of {}", key.1), &e)),
        }
    }

    pub(crate) fn remove_endpoint(&mut self, key: Key) -> Result<(), Error> {
        match self.endpoints.remove(&layout::key(key)) {
            Err(e) if errno(&e) != Some(libc::ENOENT) => {
                Err(Error::new(format!("cannot remove the fast path entry of {}", key.1), &e))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn rules(&self) -> Result<BTreeSet<Rule>, Error> {
        let rules: Result<_, _> = self.rules.keys().collect();
        rules.map_err(|e| Error::new("cannot read the eBPF map of allow rules", &e))
    }

    pub(crate) fn add_rule(&mut self, rule: Rule) -> Result<(), Error> {
        self.rules
            .insert(&rule, &0, 0)
            .map_err(|e| Error::new("cannot add a fast path allow rule", &e))
    }

    pub(crate) fn remove_rule(&mut self, rule: Rule) -> Result<(), Error> {
        match self.rules.remove(&rule) {
            Err(e) if errno(&e) != Some(libc::ENOENT) => {
                Err(Error::new("cannot remove a fast path allow rule", &e))
            }
            _ => Ok(()),
        }
    }

    /// The serial numbers of the entries in `endpoints`.
    pub(crate) fn serials(&self) -> BTreeSet<u32> {
        self.endpoints.iter().filter_map(Result::ok).map(|(_, entry)| entry.serial).collect()
    }

    /// Returns whether the flow cache still had the connection.
    pub(crate) fn forget(&mut self, connection: &Connection) -> bool {
        self.flows.remove(&connection.key).is_ok()
    }

    /// Sets the uptime until which provisional connections may open.
    pub(crate) fn set_lease(&mut self, expiry_ns: u64) -> Result<(), Error> {
        let written = self.lease.set(0, &expiry_ns, 0);
        written.map_err(|e| Error::new("cannot write the fast path's lease", &e))
    }

    /// Empties the map of provisional connections, and returns those that are still cached.
    pub(crate) fn take_provisional(&mut self) -> Vec<Connection> {
        let mut keys = BTreeSet::new();
        // Each step takes the first key, because the programs add and delete keys meanwhile.
        for _ in 0..2 * MAX_PROVISIONAL {
            let Some(Ok(key)) = self.provisional.keys().next() else { break };
            if self.provisional.remove(&key).is_ok() {
                keys.insert(key);
            }
        }
        let read = |key| Connection::parse(key, self.flows.get(&key, 0).ok()?);
        keys.into_iter().filter_map(read).filter(|connection| connection.is_untracked).collect()
    }

    /// Returns connections to the map of provisional ones, as far as it has room.
    pub(crate) fn restore_provisional(&mut self, connections: &[Connection]) {
        for connection in connections {
            let _ = self.provisional.insert(&connection.key, &0, 0);
        }
    }

    #[cfg(test)]
    pub(crate) fn add_flow(&mut self, key: FlowKey, flow: Flow) {
        self.flows.insert(&key, &flow, 0).expect("a writable map");
    }

    /// Makes a connection a tracked flow. Returns `false` if it has closed or left the cache.
    pub(crate) fn mark_tracked(&mut self, connection: &Connection) -> bool {
        const BPF_EXIST: u64 = 2;
        let Ok(flow) = self.flows.get(&connection.key, 0) else { return false };
        let tracked = Flow { is_untracked: Flag::new(false), ..flow };
        Connection::parse(connection.key, flow) == Some(*connection)
            && self.flows.insert(&connection.key, &tracked, BPF_EXIST).is_ok()
    }

    /// Removes the flow between two ends from the cache, if it is there.
    pub(crate) fn forget_flow(&mut self, vni: u32, protocol: u8, [one, other]: [SocketAddr; 2]) {
        for sides in [[one, other], [other, one]] {
            let _ = self.flows.remove(&layout::flow_key(vni, protocol, sides));
        }
    }

    pub(crate) fn backend_traffic(&self) -> Vec<BackendTraffic> {
        let counters = read_counters(&self.backend_bytes).into_iter();
        counters.map(|(key, bytes)| BackendTraffic::parse(key, bytes)).collect()
    }

    pub(crate) fn reset_counters(&mut self, subnets: &[IpNet]) {
        for (key, bytes) in read_counters(&self.backend_bytes) {
            let address = BackendTraffic::parse(key, bytes).backend.ip();
            if subnets.iter().any(|subnet| subnet.contains(&address)) {
                let _ = self.backend_bytes.remove(&key);
            }
        }
    }

    /// Removes the counters that have not changed for [`COUNTER_TIMEOUT`].
    pub(crate) fn expire_counters(&mut self) {
        let before = std::mem::take(&mut self.idle_counters);
        for counter in read_counters(&self.backend_bytes) {
            let since = before.get(&counter).copied().unwrap_or_else(Instant::now);
            if since.elapsed() < COUNTER_TIMEOUT || self.backend_bytes.remove(&counter.0).is_err() {
                self.idle_counters.insert(counter, since);
            }
        }
    }

    /// Continues the counters of an earlier agent's program. `None` if it has none.
    pub(crate) fn copy_counters(&mut self, program_id: u32) -> Option<()> {
        let map_id = maps_of(&[program_id].into()).ok()?.get(BACKEND_BYTES)?.id();
        let map = Map::from_map_data(MapData::from_id(map_id).ok()?).ok()?;
        for (key, bytes) in read_counters(&Counters::try_from(map).ok()?) {
            self.backend_bytes.insert(&key, &bytes, 0).ok()?;
        }
        Some(())
    }

    /// The TCP connections in the flow cache.
    pub(crate) fn connections(&self) -> BTreeSet<Connection> {
        // The walk starts again whenever a program deletes the current key, so it needs a bound.
        let flows = self.flows.iter().take(1 << 18).filter_map(Result::ok);
        flows.filter_map(|(key, flow)| Connection::parse(key, flow)).collect()
    }
}

/// The walk starts again if a full map evicts the current key, so it can repeat keys.
fn read_counters(map: &Counters) -> BTreeMap<BackendKey, BackendBytes> {
    map.iter().take(1 << 16).flatten().collect()
}

/// Runs the `probe` program. `None` if the kernel cannot run it.
fn probe(ebpf: &mut Ebpf) -> Option<bool> {
    let program: &mut SchedClassifier = ebpf.program_mut("probe")?.try_into().ok()?;
    program.load().ok()?;
    let mut frame = [0; 128];
    // The EtherType and the first byte of IPv4.
    frame[12..15].copy_from_slice(&[0x08, 0x00, 0x45]);
    let options = TestRunOptions { data_in: Some(&frame), ..TestRunOptions::default() };
    Some(program.test_run(options).ok()?.return_value == 1)
}
