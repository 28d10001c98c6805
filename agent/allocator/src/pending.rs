//! Holds addresses between Docker's IPAM request and the creation of their endpoint.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use gossip::NetworkId;
use parking_lot::Mutex;

use super::Addresses;

/// Addresses that Docker has requested and that no endpoint uses yet. Unclaimed entries expire.
#[derive(Debug, Default)]
pub struct PendingAddresses(Mutex<BTreeMap<(NetworkId, IpAddr), (Instant, Addresses)>>);

impl PendingAddresses {
    /// Stores an allocation until an endpoint claims `address`.
    pub fn keep(&self, network: NetworkId, address: IpAddr, addresses: Addresses) {
        let mut all = self.0.lock();
        all.retain(|_, (since, _)| since.elapsed() < UNUSED);
        all.insert((network, address), (Instant::now(), addresses));
    }

    /// Whether `address` still waits for its endpoint.
    pub fn contains(&self, network: NetworkId, address: IpAddr) -> bool {
        self.0.lock().get(&(network, address)).is_some_and(|(since, _)| since.elapsed() < UNUSED)
    }

    /// Removes and returns the allocation of `address`.
    pub fn take(&self, network: NetworkId, address: IpAddr) -> Option<Addresses> {
        self.0.lock().remove(&(network, address)).map(|(_, addresses)| addresses)
    }

    /// Frees every allocation.
    pub fn release_all(&self) {
        let all = std::mem::take(&mut *self.0.lock());
        all.into_values().for_each(|(_, addresses)| addresses.release());
    }
}

/// How long an address is held without an endpoint. Docker creates the endpoint within the same API
/// request that allocates the address.
const UNUSED: Duration = Duration::from_secs(120);
