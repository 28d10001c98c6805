//! The invariants, and the ground truth that they are checked against.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::Ipv4Addr;
use std::time::Duration;

use desired::addresses::claim_states;
use desired::older_overlapping_network;
use gossip::{ClusterState, EndpointId, Hash, LogPosition, NodeId, Record};

use crate::network::HostId;

/// A property that must hold in every run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// No address is held by two endpoints at once. After a rollback, at most one of them has a
    /// valid claim.
    UniqueAddresses,
    /// No host forwards two networks with one VNI, or has two with one subnet without reporting it.
    UniqueNetworks,
    /// No node takes its own lost history for a second machine.
    NoFalseFence,
    /// A record is durable before its node sends it or acknowledges the write.
    DurableBeforeSent,
    /// A node never sends two different records for one position of its log, unless its disk was
    /// rolled back.
    NoFork,
    /// A node that has stored a removal never lists, accepts or admits the removed key again.
    /// The same holds for a removed network.
    RemovalIsFinal,
    /// After the faults end, all members have the same state and consider each other alive and
    /// reachable.
    Convergence,
    /// The converged state has every running endpoint with a valid address, and no endpoint whose
    /// deletion was acknowledged.
    WritesSurvive,
}

/// A broken invariant, which ends the run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// The seed of the run.
    pub seed: u64,
    /// The virtual time.
    pub at: Duration,
    /// What was observed.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { invariant, seed, at, detail } = self;
        write!(f, "invariant {invariant:?} is violated at {at:.3?} with seed {seed}: {detail}")
    }
}

impl std::error::Error for Violation {}

/// The ground truth of one run, and its first violation.
#[derive(Default)]
pub(crate) struct Checker {
    pub(crate) failure: Option<(Invariant, String)>,
    pub(crate) allocations: u64,
    sent: HashMap<(NodeId, LogPosition), Hash>,
    /// The endpoint that holds each address. The key needs no network, because the simulated
    /// networks do not overlap.
    holders: HashMap<Ipv4Addr, EndpointId>,
    endpoints: BTreeMap<EndpointId, RunningEndpoint>,
    deleted: BTreeMap<EndpointId, HostId>,
    /// The hosts that may have written on an old disk.
    rolled_back: BTreeSet<HostId>,
}

struct RunningEndpoint {
    host: HostId,
    address: Ipv4Addr,
    is_acknowledged: bool,
}

impl Checker {
    pub(crate) fn fail(&mut self, invariant: Invariant, detail: String) {
        self.failure.get_or_insert((invariant, detail));
    }

    /// Checks a record that a host has sent from its own log.
    pub(crate) fn sent(&mut self, host: HostId, record: &Record, is_durable: impl Fn() -> bool) {
        if self.rolled_back.contains(&host) {
            return;
        }
        let at = record.at();
        match self.sent.entry((record.origin, at)) {
            Entry::Occupied(known) if *known.get() == record.hash() => {}
            Entry::Occupied(_) => {
                self.fail(Invariant::NoFork, format!("host {host} sent a second record at {at:?}"));
            }
            Entry::Vacant(position) => {
                position.insert(record.hash());
                if !is_durable() {
                    let detail = format!("record {at:?} of host {host} is not on its disk");
                    self.fail(Invariant::DurableBeforeSent, detail);
                }
            }
        }
    }

    /// Notes that the allocator has returned an address for an endpoint.
    pub(crate) fn allocated(&mut self, host: HostId, endpoint: EndpointId, address: Ipv4Addr) {
        self.allocations += 1;
        if let Some(other) = self.holders.insert(address, endpoint)
            && self.rolled_back.is_empty()
        {
            let holder = self.endpoints[&other].host;
            let detail = format!("host {host} allocated {address}, which host {holder} uses");
            self.fail(Invariant::UniqueAddresses, detail);
        }
        self.endpoints.insert(endpoint, RunningEndpoint { host, address, is_acknowledged: false });
    }

    /// Notes that the write of an endpoint's record was acknowledged. The endpoint now outlives its
    /// agent.
    pub(crate) fn started(&mut self, endpoint: EndpointId) {
        self.endpoints.entry(endpoint).and_modify(|running| running.is_acknowledged = true);
    }

    /// Notes that an endpoint no longer uses its address.
    pub(crate) fn stopped(&mut self, endpoint: EndpointId) {
        if let Some(running) = self.endpoints.remove(&endpoint) {
            self.holders.remove(&running.address);
        }
    }

    /// Notes that the deletion of an endpoint's record was acknowledged.
    pub(crate) fn deleted(&mut self, host: HostId, endpoint: EndpointId) {
        self.deleted.insert(endpoint, host);
    }

    /// Notes that an agent has crashed, which fails its unacknowledged endpoint starts.
    pub(crate) fn crashed(&mut self, host: HostId) {
        self.stop_all(|running| running.host == host && !running.is_acknowledged);
    }

    /// Notes that a host is switched off permanently.
    pub(crate) fn retired(&mut self, host: HostId) {
        self.stop_all(|running| running.host == host);
    }

    /// Notes that a host has an old disk, and may write before it has its log back.
    pub(crate) fn rolled_back(&mut self, host: HostId) {
        self.rolled_back.insert(host);
    }

    /// Checks a state of `host`, whose disk has held the removals of the IDs in `removed`.
    pub(crate) fn check_published(
        &mut self,
        host: HostId,
        state: &ClusterState,
        removed: &BTreeSet<[u8; 16]>,
    ) {
        if let Some(id) = listed_ids(state).find(|id| removed.contains(id)) {
            let what =
                if state.nodes.contains_key(&NodeId::from_bytes(id)) { "node" } else { "network" };
            self.fail(Invariant::RemovalIsFinal, format!("host {host} lists a removed {what}"));
        }
        let (mut vnis, mut subnets) = (BTreeSet::new(), BTreeMap::new());
        for network in state.networks.values().filter(|network| !state.is_suspended(network.id)) {
            let (vni, subnet) = (network.body.vni, network.body.subnet4);
            if !vnis.insert(vni) {
                self.fail(Invariant::UniqueNetworks, format!("host {host} uses VNI {vni} twice"));
            }
            if let Some(other) = subnets.insert(subnet, network)
                && [network, other]
                    .iter()
                    .all(|network| older_overlapping_network(state, network).is_none())
            {
                self.fail(Invariant::UniqueNetworks, format!("host {host} uses {subnet:?} twice"));
            }
        }
    }

    /// Compares the state on which all members agree with the ground truth.
    pub(crate) fn check_converged(&mut self, state: &ClusterState) {
        let claims = claim_states(state);
        let valid = self
            .endpoints
            .iter()
            .filter(|(id, _)| claims.get(*id).is_some_and(|claim| claim.is_valid()));
        let mut used = BTreeSet::new();
        if let Some(address) =
            valid.map(|(_, endpoint)| endpoint.address).find(|address| !used.insert(*address))
        {
            self.fail(Invariant::UniqueAddresses, format!("two claims to {address} are valid"));
        }
        let lost = self.endpoints.iter().filter(|(_, running)| running.is_acknowledged).find_map(
            |(id, RunningEndpoint { host, address, .. })| match claims.get(id) {
                Some(claim) if claim.is_valid() => None,
                // The agent reports an invalid claim, and disconnects an endpoint without a record.
                Some(_) if !self.rolled_back.is_empty() => None,
                None if self.rolled_back.contains(host) => None,
                claim => Some(format!("the claim of host {host} to {address} is {claim:?}")),
            },
        );
        let is_intact = |host: &HostId| !self.rolled_back.contains(host);
        let revived = claims.keys().find(|id| self.deleted.get(*id).is_some_and(is_intact));
        if let Some(detail) = lost.or(revived.map(|id| format!("deleted endpoint {id} exists"))) {
            self.fail(Invariant::WritesSurvive, detail);
        }
    }

    fn stop_all(&mut self, is_stopped: impl Fn(&RunningEndpoint) -> bool) {
        for (_, running) in self.endpoints.extract_if(.., |_, running| is_stopped(running)) {
            self.holders.remove(&running.address);
        }
    }
}

/// The IDs of the members and networks of `state`.
pub(crate) fn listed_ids(state: &ClusterState) -> impl Iterator<Item = [u8; 16]> {
    let nodes = state.nodes.keys().map(|id| *id.as_bytes());
    nodes.chain(state.networks.keys().map(|id| *id.as_bytes()))
}
