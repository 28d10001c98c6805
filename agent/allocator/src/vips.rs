//! Allocates the virtual IPs of services. The manager that writes a service takes them from the
//! same ring as endpoint addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use desired::addresses::vip_label;
use gossip::NetworkId;

use super::allocate::choose_all;
use super::{AddressError, Addresses, Allocator, Claim};

impl Allocator {
    /// Allocates VIPs in each IP family of a network, for services that this manager is about to
    /// write. Requests ranges from other owners if necessary. Each entry is a service's full name
    /// and the addresses that it requires. A service gets its previous VIPs back while they are
    /// free. No service gets an address of `avoid` unless it requires it.
    ///
    /// # Errors
    /// The position of the first service that fails, and the reason.
    pub async fn take_vips(
        &self,
        network: NetworkId,
        services: &[(&str, &[IpAddr])],
        avoid: &BTreeSet<IpAddr>,
    ) -> Result<Vec<Addresses>, (usize, AddressError)> {
        let names: Vec<_> = services.iter().map(|(name, _)| vip_label(name)).collect();
        let mut claims = Vec::new();
        for (name, (_, wanted)) in names.iter().zip(services) {
            claims.push(Claim { network, name: Some(name), wanted });
        }
        let short = AtomicUsize::new(0);
        let taken = self.take(|state, reservations, now_ms| {
            choose_all(state, reservations, &claims, avoid, |_| true, now_ms).map_err(|failed| {
                short.store(failed.0, Ordering::Relaxed);
                failed.1
            })
        });
        taken.await.map_err(|error| (short.load(Ordering::Relaxed), error))
    }
}
