//! The stage's maps and frames in ordinary memory, for tests and fuzzing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::packets::mac_of;
use crate::flow::FlowKey;
use crate::stage::headers::Source;
use crate::stage::maps::{
    AddressKey, Flow, Holder, Maps, Network, Overflow, OwnerKey, Router, Tier, Totals,
};
use crate::stage::{Origin, Verdict, check};
use crate::tables::{EndpointKey, Flag, Rule};
use crate::wire::{Address, Be16, Mac};

/// Maps that evict nothing by themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Memory {
    pub(crate) holders: BTreeMap<AddressKey, Holder>,
    pub(crate) routers: BTreeMap<EndpointKey, Router>,
    pub(crate) rules: BTreeSet<Rule>,
    pub(crate) established: BTreeMap<FlowKey, Flow>,
    pub(crate) transient: BTreeMap<FlowKey, Flow>,
    pub(crate) totals: Totals,
    usage: BTreeMap<OwnerKey, i64>,
    pub(crate) failing: Option<Operation>,
}

/// A change of a map that can fail in the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    SetTransient,
    AddEstablished,
    RemoveEstablished,
    NewOwner,
}

pub(crate) const VNI: u32 = 7;
/// The MAC of this host's router.
pub(crate) const OWN_ROUTER: [u8; 6] = [2, 0xaa, 0, 0, 1, 1];
/// The MACs of two other hosts' routers.
pub(crate) const ROUTER: [u8; 6] = [2, 0xaa, 0, 0, 1, 2];
pub(crate) const EGRESS_ROUTER: [u8; 6] = [2, 0xaa, 0, 0, 1, 3];

/// The IPv4 and the IPv6 address of the endpoint with this number.
pub(crate) fn addresses(endpoint: u8) -> [IpAddr; 2] {
    [[10, 128, 1, endpoint].into(), [0xfd00, 0, 0, 1, 0, 0, 0, endpoint.into()].into()]
}

impl Memory {
    /// A network without endpoints, in a table for this many established flows.
    pub(crate) fn new(capacity: i64) -> Self {
        let router = |mac, is_egress| {
            (EndpointKey::new(VNI, Mac::new(mac)), Router { is_egress: Flag::new(is_egress) })
        };
        Self {
            routers: [router(ROUTER, false), router(EGRESS_ROUTER, true)].into(),
            totals: Totals { capacity, ..Totals::default() },
            ..Self::default()
        }
    }

    /// Adds or replaces the endpoint with this number.
    pub(crate) fn set_endpoint(&mut self, endpoint: u8, port: u32, group: u32) {
        for address in addresses(endpoint) {
            let holder = Holder { port, group, mac: Mac::new(mac_of(address)), padding: 0 };
            self.holders.insert(AddressKey { vni: VNI, address: address.into() }, holder);
        }
    }

    pub(crate) fn allow(&mut self, group: u32, client: Address, protocol: u8, port: u16) {
        let port = Be16::new(port);
        self.rules.insert(Rule { vni: VNI, group, client, port, protocol: protocol.into() });
    }

    /// Runs the stage on a frame.
    pub(crate) fn check(&mut self, origin: Origin, frame: &[u8], now: u32) -> Verdict {
        let network = Network { vni: VNI, router: Mac::new(OWN_ROUTER), padding: 0 };
        check(self, &network, origin, &frame, now)
    }

    /// Panics unless the counters match the established flows, and those are within their limits.
    pub(crate) fn check_accounts(&self) {
        let mut expected = BTreeMap::<OwnerKey, i64>::new();
        for (key, flow) in &self.established {
            let owner = OwnerKey { vni: key.vni, owner: flow.owner };
            *expected.entry(owner).or_default() += 1;
        }
        let mut usage = self.usage.clone();
        usage.retain(|_, flows| *flows != 0);
        assert_eq!(usage, expected);
        assert_eq!(self.totals.established, self.established.len() as i64);
        assert!(usage.values().all(|flows| *flows <= self.totals.quota()));
        assert!(self.totals.established <= self.totals.capacity);
    }
}

impl Maps for Memory {
    fn holder(&mut self, key: &AddressKey) -> Holder {
        self.holders.get(key).copied().unwrap_or_default()
    }

    fn router(&mut self, key: &EndpointKey) -> Option<&Router> {
        self.routers.get(key)
    }

    fn has_rule(&mut self, rule: &Rule) -> bool {
        self.rules.contains(rule)
    }

    fn flow(&mut self, tier: Tier, key: &FlowKey) -> Option<&mut Flow> {
        match tier {
            Tier::Established => self.established.get_mut(key),
            Tier::Transient => self.transient.get_mut(key),
        }
    }

    fn set_transient(&mut self, key: &FlowKey, flow: &Flow) -> bool {
        if self.failing == Some(Operation::SetTransient) {
            return false;
        }
        self.transient.insert(*key, *flow);
        true
    }

    fn add_established(&mut self, key: &FlowKey, flow: &Flow) -> bool {
        if self.failing == Some(Operation::AddEstablished) || self.established.contains_key(key) {
            return false;
        }
        self.established.insert(*key, *flow);
        true
    }

    fn remove_established(&mut self, key: &FlowKey) -> bool {
        self.failing != Some(Operation::RemoveEstablished) && self.established.remove(key).is_some()
    }

    fn totals(&mut self) -> Option<&Totals> {
        Some(&self.totals)
    }

    fn usage(&mut self, owner: &OwnerKey) -> i64 {
        self.usage.get(owner).copied().unwrap_or_default()
    }

    fn charge(&mut self, owner: &OwnerKey, flows: i64) -> bool {
        if self.failing == Some(Operation::NewOwner) && !self.usage.contains_key(owner) {
            return false;
        }
        *self.usage.entry(*owner).or_default() += flows;
        self.totals.established += flows;
        true
    }

    fn count_overflow(&mut self, overflow: Overflow) {
        self.totals.overflows[overflow as usize] += 1;
    }
}

impl Source for &[u8] {
    fn frame_len(&self) -> u32 {
        self.len() as u32
    }

    fn is_gso(&self) -> bool {
        false
    }

    fn load(&self, offset: u32, bytes: &mut [u8]) -> bool {
        let found = self.get(offset as usize..).and_then(|rest| rest.get(..bytes.len()));
        found.map(|found| bytes.copy_from_slice(found)).is_some()
    }
}
