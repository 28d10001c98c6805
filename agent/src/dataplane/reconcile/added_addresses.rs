//! Tracks the addresses that processes in a sandbox add to an endpoint's interface.
//!
//! A reserved address becomes a floating address. Any other is rejected: the plan removes it,
//! except from a container engine's interface, where the anti-spoofing rules drop its traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use gossip::{ClusterState, EndpointId};
use overlay::kernel::SandboxAddresses;
use overlay::plan::{Plan, Step};
use overlay::{Intent, LocalEndpoint, NetnsKey, NetworkIntent};
use requests::names::full_name;
use tracing::warn;

/// The floating addresses on each endpoint's interface. An endpoint is missing until its sandbox
/// has been read.
pub(crate) type HeldAddresses = BTreeMap<EndpointId, BTreeSet<IpAddr>>;

/// The addresses that were added to this host's endpoints.
#[derive(Debug, Default)]
pub(crate) struct AddedAddresses {
    /// The added addresses that are reserved, and so are floating addresses.
    pub(crate) held: HeldAddresses,
    /// The added addresses that the endpoints may not use.
    pub(crate) rejected: BTreeMap<EndpointId, Rejected>,
}

/// Addresses that an endpoint may not use.
#[derive(Debug)]
pub(crate) struct Rejected {
    /// The first few rejected addresses.
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// When an address was last removed. `None` if the addresses are still on the interface, where
    /// their traffic is dropped.
    pub(crate) removed_at: Option<Instant>,
}

impl AddedAddresses {
    /// Records the sandboxes that a pass has read, and what its plan removes. Returns whether
    /// `held` changed.
    pub(super) fn update(
        &mut self,
        state: &ClusterState,
        intent: &Intent,
        read: &BTreeMap<String, SandboxAddresses>,
        plan: &Plan,
    ) -> bool {
        self.held.retain(|id, _| state.endpoints.contains_key(id));
        self.rejected.retain(|id, rejected| {
            state.endpoints.contains_key(id)
                && rejected.removed_at.is_none_or(|at| at.elapsed() < REPORTED_FOR)
        });
        if read.is_empty() {
            return false;
        }
        self.record_removals(state, intent, plan);
        let none = BTreeSet::new();
        let mut changed = false;
        for network in intent.networks.values() {
            for (key, endpoint) in &network.endpoints {
                let Some(sandbox) = read.get(&endpoint.sandbox) else { continue };
                let Ok(id) = key.parse() else { continue };
                let present = sandbox.get(&endpoint.mac).unwrap_or(&none);
                if !network.floating.is_empty() {
                    let held = network.floating.keys().filter(|address| present.contains(address));
                    let held: BTreeSet<_> = held.copied().collect();
                    changed |= self.held.get(&id) != Some(&held);
                    self.held.insert(id, held);
                }
                if endpoint.engine.is_some() {
                    let blocked =
                        present.iter().filter(|address| !is_allowed(network, endpoint, address));
                    let addresses = blocked.copied().take(MAX_REPORTED).collect();
                    self.set_rejected(state, id, Rejected { addresses, removed_at: None });
                }
            }
        }
        changed
    }

    fn record_removals(&mut self, state: &ClusterState, intent: &Intent, plan: &Plan) {
        let mut removed: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for step in &plan.steps {
            if let Step::DelAddress { ns: NetnsKey::Sandbox(sandbox), device, address } = step {
                removed.entry((sandbox, device)).or_default().push(address.addr());
            }
        }
        if removed.is_empty() {
            return;
        }
        let overlays = intent.networks.values().flat_map(|network| &network.endpoints);
        let physical = intent.physical.values().flat_map(|network| &network.endpoints);
        for (key, endpoint) in overlays.chain(physical) {
            let Some(removed) = removed.get(&(&endpoint.sandbox, &endpoint.ifname)) else {
                continue;
            };
            let Ok(id) = key.parse() else { continue };
            let earlier =
                self.rejected.get(&id).into_iter().flat_map(|rejected| &rejected.addresses);
            let addresses = removed.iter().chain(earlier).copied().take(MAX_REPORTED).collect();
            self.set_rejected(state, id, Rejected { addresses, removed_at: Some(Instant::now()) });
        }
    }

    /// Replaces an endpoint's rejected addresses, and logs the new ones.
    fn set_rejected(&mut self, state: &ClusterState, id: EndpointId, rejected: Rejected) {
        let known =
            self.rejected.remove(&id).map(|rejected| rejected.addresses).unwrap_or_default();
        let Some(endpoint) = state.endpoints.get(&id) else { return };
        for address in rejected.addresses.difference(&known) {
            warn!(
                endpoint = %full_name(endpoint, state),
                %address,
                "{} an address that the container added; it can add only those that the network reserves with --aux-address",
                if rejected.removed_at.is_some() { "removed" } else { "blocked" },
            );
        }
        if !rejected.addresses.is_empty() {
            self.rejected.insert(id, rejected);
        }
    }
}

/// Whether an address is the endpoint's own, is reserved, or is in a prefix that the endpoint
/// routes.
fn is_allowed(network: &NetworkIntent, endpoint: &LocalEndpoint, address: &IpAddr) -> bool {
    let is_own = |address: &IpAddr| endpoint.addresses.iter().any(|own| own.addr() == *address);
    let mut routes = network.routes.iter();
    is_own(address)
        || network.floating.contains_key(address)
        || routes.any(|(range, via)| range.contains(address) && via.as_ref().is_some_and(is_own))
}

/// The most addresses that are reported per endpoint.
const MAX_REPORTED: usize = 4;
/// How long `status` reports a removal.
const REPORTED_FOR: Duration = Duration::from_secs(3600);
