//! The invariants, and the ground truth that they are checked against.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::time::Duration;

use desired::addresses::claim_states;
use gossip::{ClusterState, EndpointId, Hash, LogPosition, NodeId, Record};

use crate::network::HostId;

/// A property that must hold in every run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// No address is held by two endpoints at once.
    UniqueAddresses,
    /// A record is durable before its node sends it or acknowledges the write.
    DurableBeforeSent,
    /// A node never sends two different records for one position of its log.
    NoFork,
    /// A node that has stored a removal never lists, accepts or admits the removed key again.
    RemovalIsFinal,
    /// A node at an old protocol level is sent no request that it cannot decode.
    LevelRespected,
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
    deleted: HashSet<EndpointId>,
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
        if let Some(other) = self.holders.insert(address, endpoint) {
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
    pub(crate) fn deleted(&mut self, endpoint: EndpointId) {
        self.deleted.insert(endpoint);
    }

    /// Notes that an agent has crashed, which fails its unacknowledged endpoint starts.
    pub(crate) fn crashed(&mut self, host: HostId) {
        self.stop_all(|running| running.host == host && !running.is_acknowledged);
    }

    /// Notes that a host is switched off permanently.
    pub(crate) fn retired(&mut self, host: HostId) {
        self.stop_all(|running| running.host == host);
    }

    /// Compares the state on which all members agree with the ground truth.
    pub(crate) fn check_converged(&mut self, state: &ClusterState) {
        let claims = claim_states(state);
        let lost = self.endpoints.iter().filter(|(_, running)| running.is_acknowledged).find_map(
            |(id, RunningEndpoint { host, address, .. })| match claims.get(id) {
                Some(claim) if claim.is_valid() => None,
                claim => Some(format!("the claim of host {host} to {address} is {claim:?}")),
            },
        );
        let revived = claims.keys().find(|id| self.deleted.contains(id));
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
