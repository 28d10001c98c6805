//! The stage's maps. The agent finds them by name, and sets the sizes of the two maps of flows.

use aya_ebpf::bindings::{BPF_ANY, BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap, LruHashMap};
use fastpath_core::flow::FlowKey;
use fastpath_core::stage::maps::{
    AddressKey, Flow, Holder, MAX_NETWORKS, Maps, Network, Overflow, OwnerKey, Router, Tier, Totals,
};
use fastpath_core::tables::{EndpointKey, Rule};
use kernel::{Value, add_atomically};

/// By slot, which each filter has as the minor of its classid.
#[map(name = "networks")]
static NETWORKS: Array<Network> = Array::with_max_entries(MAX_NETWORKS, 0);

#[map(name = "holders")]
static HOLDERS: HashMap<AddressKey, Holder> = HashMap::with_max_entries(1 << 19, BPF_F_NO_PREALLOC);

#[map(name = "routers")]
static ROUTERS: HashMap<EndpointKey, Router> =
    HashMap::with_max_entries(1 << 17, BPF_F_NO_PREALLOC);

#[map(name = "rules")]
static RULES: HashMap<Rule, u8> = HashMap::with_max_entries(1 << 19, BPF_F_NO_PREALLOC);

#[map(name = "established")]
static ESTABLISHED: HashMap<FlowKey, Flow> = HashMap::with_max_entries(1, BPF_F_NO_PREALLOC);

#[map(name = "transient")]
static TRANSIENT: LruHashMap<FlowKey, Flow> = LruHashMap::with_max_entries(1, 0);

#[map(name = "usage")]
static USAGE: HashMap<OwnerKey, i64> = HashMap::with_max_entries(1 << 17, BPF_F_NO_PREALLOC);

#[map(name = "totals")]
static TOTALS: Array<Totals> = Array::with_max_entries(1, 0);

pub(crate) fn network(slot: u32) -> Option<&'static Network> {
    NETWORKS.get(slot).filter(|network| network.vni != 0)
}

/// Holds the latest results of lookups, so that [`Maps`] can lend them.
#[derive(Default)]
pub(crate) struct KernelMaps {
    router: Option<Value<Router>>,
    flow: Option<Value<Flow>>,
}

impl Maps for KernelMaps {
    fn holder(&mut self, key: &AddressKey) -> Holder {
        Value::find(&HOLDERS, key).map_or_default(|holder| *holder)
    }

    fn router(&mut self, key: &EndpointKey) -> Option<&Router> {
        self.router = Value::find(&ROUTERS, key);
        self.router.as_deref()
    }

    fn has_rule(&mut self, rule: &Rule) -> bool {
        RULES.get_ptr(rule).is_some()
    }

    fn flow(&mut self, tier: Tier, key: &FlowKey) -> Option<&mut Flow> {
        self.flow = match tier {
            Tier::Established => Value::find(&ESTABLISHED, key),
            Tier::Transient => Value::find(&TRANSIENT, key),
        };
        self.flow.as_deref_mut()
    }

    fn set_transient(&mut self, key: &FlowKey, flow: &Flow) -> bool {
        TRANSIENT.insert(key, flow, BPF_ANY.into()).is_ok()
    }

    fn add_established(&mut self, key: &FlowKey, flow: &Flow) -> bool {
        ESTABLISHED.insert(key, flow, BPF_NOEXIST.into()).is_ok()
    }

    fn remove_established(&mut self, key: &FlowKey) -> bool {
        ESTABLISHED.remove(key).is_ok()
    }

    fn totals(&mut self) -> Option<&Totals> {
        TOTALS.get(0)
    }

    fn usage(&mut self, owner: &OwnerKey) -> i64 {
        Value::find(&USAGE, owner).map_or(0, |flows| *flows)
    }

    fn charge(&mut self, owner: &OwnerKey, flows: i64) -> bool {
        let usage = Value::find(&USAGE, owner).or_else(|| {
            let _ = USAGE.insert(owner, &0, BPF_NOEXIST.into());
            Value::find(&USAGE, owner)
        });
        let (Some(mut usage), Some(mut totals)) = (usage, Value::find(&TOTALS, 0)) else {
            return false;
        };
        add_atomically(&mut *usage, flows);
        add_atomically(&mut totals.established, flows);
        true
    }

    fn count_overflow(&mut self, overflow: Overflow) {
        if let Some(mut totals) = Value::find(&TOTALS, 0) {
            add_atomically(&mut totals.overflows[overflow as usize], 1);
        }
    }
}
