//! Virtual addresses of services, taken from the ring like those of endpoints, by the manager that writes the service.

use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use desired::addresses::vip_label;
use gossip::NetworkId;

use super::allocate::choose_all;
use super::{AddressError, Addresses, Allocator, Claim};

impl Allocator {
    /// Takes virtual addresses for services that this node, a manager, is about to write, in each family of a network; asks
    /// other owners if need be. Each has its full name, by which it gets its old addresses back while they are free, and addresses that it
    /// insists on.
    ///
    /// # Errors
    /// Which service gets none, and why: a wanted address cannot be had, the network is full, or whoever has free addresses does not answer.
    pub async fn take_vips(
        &self,
        network: NetworkId,
        services: &[(&str, &[IpAddr])],
    ) -> Result<Vec<Addresses>, (usize, AddressError)> {
        let names: Vec<_> = services.iter().map(|(name, _)| vip_label(name)).collect();
        let mut claims = Vec::new();
        for (name, (_, wanted)) in names.iter().zip(services) {
            claims.push(Claim { network, name: Some(name), wanted });
        }
        let short = AtomicUsize::new(0);
        let taken = self.take(|state, reservations, now_ms| {
            choose_all(state, reservations, &claims, |_| true, now_ms).map_err(|failed| {
                short.store(failed.0, Ordering::Relaxed);
                failed.1
            })
        });
        taken.await.map_err(|error| (short.load(Ordering::Relaxed), error))
    }
}
