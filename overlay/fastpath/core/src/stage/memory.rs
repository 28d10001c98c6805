//! The stage's maps and frames in ordinary memory, for tests and fuzzing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::headers::Source;
use super::maps::{
    Flow, Maps, Member, MemberKey, Network, Overflow, OwnerKey, Router, Tier, Totals,
};
use super::packets::mac_of;
use super::{Origin, Verdict, check};
use crate::flow::FlowKey;
use crate::tables::{EndpointKey, Flag, Rule};
use crate::wire::{Address, Be16, Mac};

/// Maps that evict nothing by themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Memory {
    pub(super) members: BTreeMap<MemberKey, Member>,
    pub(super) routers: BTreeMap<EndpointKey, Router>,
    pub(super) rules: BTreeSet<Rule>,
    pub(super) established: BTreeMap<FlowKey, Flow>,
    pub(super) transient: BTreeMap<FlowKey, Flow>,
    pub(super) totals: Totals,
    usage: BTreeMap<OwnerKey, i64>,
}

pub(super) const VNI: u32 = 7;
/// The MAC of this host's router.
pub(super) const OWN_ROUTER: [u8; 6] = [2, 0xaa, 0, 0, 1, 1];
/// The MACs of two other hosts' routers.
pub(super) const ROUTER: [u8; 6] = [2, 0xaa, 0, 0, 1, 2];
pub(super) const EGRESS_ROUTER: [u8; 6] = [2, 0xaa, 0, 0, 1, 3];

/// The IPv4 and the IPv6 address of the endpoint with this number.
pub(super) fn addresses(endpoint: u8) -> [IpAddr; 2] {
    [[10, 128, 1, endpoint].into(), [0xfd00, 0, 0, 1, 0, 0, 0, endpoint.into()].into()]
}

impl Memory {
    /// A network without endpoints, in a table for this many established flows.
    pub(super) fn new(capacity: i64) -> Self {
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
    pub(super) fn set_endpoint(&mut self, endpoint: u8, port: u32, group: u32) {
        for address in addresses(endpoint) {
            let member = Member { port, group, mac: Mac::new(mac_of(address)), padding: 0 };
            self.members.insert(MemberKey { vni: VNI, address: address.into() }, member);
        }
    }

    pub(super) fn allow(&mut self, group: u32, client: Address, protocol: u8, port: u16) {
        let port = Be16::new(port);
        self.rules.insert(Rule { vni: VNI, group, client, port, protocol: protocol.into() });
    }

    /// Runs the stage on a frame.
    pub(super) fn check(&mut self, origin: Origin, frame: &[u8], now: u32) -> Verdict {
        let network = Network { vni: VNI, router: Mac::new(OWN_ROUTER), padding: 0 };
        check(self, &network, origin, &frame, now)
    }

    /// Panics unless the counters match the established flows, and those are within their limits.
    pub(super) fn check_accounts(&self) {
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
    fn member(&mut self, key: &MemberKey) -> Member {
        self.members.get(key).copied().unwrap_or_default()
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

    fn set_transient(&mut self, key: &FlowKey, flow: &Flow) {
        self.transient.insert(*key, *flow);
    }

    fn add_established(&mut self, key: &FlowKey, flow: &Flow) -> bool {
        let is_new = !self.established.contains_key(key);
        self.established.entry(*key).or_insert(*flow);
        is_new
    }

    fn remove_established(&mut self, key: &FlowKey) -> bool {
        self.established.remove(key).is_some()
    }

    fn totals(&mut self) -> Option<&Totals> {
        Some(&self.totals)
    }

    fn usage(&mut self, owner: &OwnerKey) -> i64 {
        self.usage.get(owner).copied().unwrap_or_default()
    }

    fn charge(&mut self, owner: &OwnerKey, flows: i64) -> bool {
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
