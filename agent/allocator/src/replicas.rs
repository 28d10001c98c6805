//! The addresses that this node keeps for its replicas, also while no record uses them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use desired::addresses::Space;
use gossip::ClusterState;
use parking_lot::Mutex;

use super::{AddressError, Claim};

/// The name of each address's service. Clones share their contents.
#[derive(Clone, Debug, Default)]
pub(super) struct ReplicaAddresses(Arc<Mutex<BTreeMap<IpAddr, String>>>);

impl ReplicaAddresses {
    pub(super) fn set(&self, services: BTreeMap<IpAddr, String>) {
        *self.0.lock() = services;
    }

    /// The indices of those in a ring.
    pub(super) fn indices(&self, space: &Space) -> BTreeSet<u128> {
        self.0.lock().keys().filter_map(|address| space.index(*address)).collect()
    }

    /// Refuses a claim that wants one of the addresses.
    pub(super) fn check(
        &self,
        state: &ClusterState,
        claim: &Claim<'_>,
    ) -> Result<(), AddressError> {
        let services = self.0.lock();
        let taken = claim.wanted.iter().find_map(|address| services.get_key_value(address));
        let Some((address, service)) = taken else { return Ok(()) };
        let network = state.networks.get(&claim.network).ok_or(AddressError::UnknownNetwork)?;
        Err(AddressError::InUse {
            network: network.settings.name.clone(),
            address: *address,
            by: format!("a replica of {service}"),
        })
    }
}
