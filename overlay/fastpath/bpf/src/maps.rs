//! The maps. The agent finds them by name.

use aya_ebpf::bindings::{BPF_ANY, BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap, LruHashMap, PerCpuArray};
use fastpath_core::flow::{Candidate, Flow, FlowKey, MAX_PROVISIONAL, Pick, RequestKey};
use fastpath_core::tables::{
    BackendBytes, BackendKey, Endpoint, EndpointKey, Flag, KernelFeatures, MAX_RULES, Network, Rule,
};
use fastpath_core::wire::{Address, End, Mac};
use kernel::{Value, add_atomically, jiffies, uptime_ns};

#[map(name = "kernel_features")]
static KERNEL_FEATURES: Array<KernelFeatures> = Array::with_max_entries(1, 0);

pub(crate) fn kernel_features() -> KernelFeatures {
    KERNEL_FEATURES.get(0).copied().unwrap_or_default()
}

/// By slot. Interface indexes and MACs repeat across networks, so each filter has its network's slot
/// as the minor of its classid.
#[map(name = "networks")]
static NETWORKS: Array<Network> = Array::with_max_entries(4096, 0);

pub(crate) fn network(slot: u32) -> Option<&'static Network> {
    NETWORKS.get(slot).filter(|network| network.vni != 0)
}

#[map(name = "endpoints")]
static ENDPOINTS: HashMap<EndpointKey, Endpoint> =
    HashMap::with_max_entries(262_144, BPF_F_NO_PREALLOC);

pub(crate) fn endpoint(vni: u32, mac: Mac) -> Option<Value<Endpoint>> {
    Value::find(&ENDPOINTS, &EndpointKey::new(vni, mac))
}

#[map(name = "rules")]
static RULES: HashMap<Rule, u8> = HashMap::with_max_entries(MAX_RULES, BPF_F_NO_PREALLOC);

pub(crate) fn has_rule(rule: &Rule) -> bool {
    RULES.get_ptr(rule).is_some()
}

/// The hosts that packets were exchanged with. The agent removes those that it has read.
#[map(name = "used_peers")]
static USED_PEERS: HashMap<Address, u8> = HashMap::with_max_entries(16_384, BPF_F_NO_PREALLOC);

/// An endpoint's host is looked up once in 16 jiffies. An update takes a lock, so it is rarer still.
pub(crate) fn record_use(remote: &mut Endpoint) {
    let now = (jiffies() / 16) as u32;
    if remote.used_at == now {
        return;
    }
    remote.used_at = now;
    if USED_PEERS.get_ptr(&remote.vtep).is_none() {
        let _ = USED_PEERS.insert(&remote.vtep, &0, BPF_NOEXIST.into());
    }
}

#[map(name = "flows")]
static FLOWS: LruHashMap<FlowKey, Flow> = LruHashMap::with_max_entries(65_536, 0);

pub(crate) fn flow(key: &FlowKey) -> Option<Value<Flow>> {
    Value::find(&FLOWS, key)
}

pub(crate) fn cache_flow(candidate: &Candidate) -> bool {
    FLOWS.insert(&candidate.key, &candidate.flow, BPF_ANY.into()).is_ok()
}

pub(crate) fn forget_flow(key: &FlowKey) {
    let _ = FLOWS.remove(key);
}

/// The packet that each CPU is passing through the router.
#[map(name = "proposals")]
static PROPOSALS: PerCpuArray<Candidate> = PerCpuArray::with_max_entries(1, 0);

pub(crate) fn proposal() -> Option<Value<Candidate>> {
    Value::find(&PROPOSALS, 0)
}

/// While this map is full, further handshakes take the router.
#[map(name = "provisional")]
static PROVISIONAL: HashMap<FlowKey, u8> = HashMap::with_max_entries(MAX_PROVISIONAL, 0);

pub(crate) fn add_provisional(key: &FlowKey) -> bool {
    PROVISIONAL.insert(key, &0, BPF_ANY.into()).is_ok()
}

pub(crate) fn remove_provisional(key: &FlowKey) {
    let _ = PROVISIONAL.remove(key);
}

/// The uptime in nanoseconds until which provisional connections may open. A running agent renews it.
#[map(name = "lease")]
static LEASE: Array<u64> = Array::with_max_entries(1, 0);

pub(crate) fn has_lease() -> bool {
    LEASE.get(0).is_some_and(|expiry_ns| uptime_ns() < *expiry_ns)
}

#[map(name = "picks")]
static PICKS: LruHashMap<RequestKey, Pick> = LruHashMap::with_max_entries(65_536, 0);

pub(crate) fn pick(request: &RequestKey) -> Option<Value<Pick>> {
    Value::find(&PICKS, request)
}

pub(crate) fn set_pick(request: &RequestKey, pick: &Pick) {
    let _ = PICKS.insert(request, pick, BPF_ANY.into());
}

/// The bytes that the router's counters miss.
#[map(name = "backend_bytes")]
static BACKEND_BYTES: LruHashMap<BackendKey, BackendBytes> =
    LruHashMap::with_max_entries(16_384, 0);

/// Counts a packet that has the backend's address at this `end`.
pub(crate) fn count_bytes(backend: &BackendKey, end: End, bytes: u32) {
    let counters = Value::find(&BACKEND_BYTES, backend).or_else(|| {
        let _ = BACKEND_BYTES.insert(backend, &[0; 2], BPF_NOEXIST.into());
        Value::find(&BACKEND_BYTES, backend)
    });
    if let Some(mut counters) = counters {
        add_atomically(&mut counters[end as usize], bytes.into());
    }
}

const ID_COUNTER_COUNT: u32 = 1024;

/// Counters for outer IPv4 IDs, by flow hash. Each has its own cache line.
#[map(name = "id_counters")]
static ID_COUNTERS: Array<[u32; 16]> = Array::with_max_entries(ID_COUNTER_COUNT, 0);

pub(crate) fn id_counter(flow_hash: u32) -> Option<Value<[u32; 16]>> {
    Value::find(&ID_COUNTERS, flow_hash % ID_COUNTER_COUNT)
}

/// What a CPU has left to the VXLAN device. See [`crate::order`].
#[repr(C)]
pub(crate) struct Queue {
    /// The latest ticket.
    pub(crate) ticket: u16,
    /// Whether that ticket is outstanding.
    pub(crate) is_occupied: Flag,
}

const QUEUE_COUNT: u32 = 256;

/// By a hash of the ports. Flows that share an element only pass the device more often.
#[map(name = "queues")]
static QUEUES: PerCpuArray<Queue> = PerCpuArray::with_max_entries(QUEUE_COUNT, 0);

pub(crate) fn queue(port_hash: u32) -> Option<Value<Queue>> {
    Value::find(&QUEUES, port_hash % QUEUE_COUNT)
}
