//! Allocates the virtual IPs of services. The manager that writes a service takes them from the
//! same ring as endpoint addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use desired::addresses::{Rings, Space, vip_label};
use gossip::{ClusterState, NetworkId, NodeId};

use super::allocate::choose_all;
use super::request::describe_ring;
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
        let state = self.state();
        for (position, claim) in claims.iter().enumerate() {
            self.replicas.check(&state, claim).map_err(|error| (position, error))?;
        }
        // A batch that cannot fit would take every free range from the other nodes before it fails.
        if first_misfit(&state, network, &claims).is_some() {
            self.sync_with(&self.other_owners(&state, network)).await;
            if let Some(misfit) = first_misfit(&self.state(), network, &claims) {
                return Err(misfit);
            }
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

    /// The other members that own addresses of a network.
    fn other_owners(&self, state: &ClusterState, network: NetworkId) -> Vec<NodeId> {
        let owners = spaces(state, network).into_iter().flat_map(|space| space.owners(state));
        let owners: BTreeSet<_> = owners.map(|(owner, _)| owner).collect();
        let is_other_member =
            |owner: &NodeId| *owner != self.id() && state.nodes.contains_key(owner);
        owners.into_iter().filter(is_other_member).collect()
    }
}

/// The position and error of the first claim for which no owner has an address left. It accepts a
/// full network, whose allocation takes no range and reports the users of the addresses.
fn first_misfit(
    state: &ClusterState,
    network: NetworkId,
    claims: &[Claim<'_>],
) -> Option<(usize, AddressError)> {
    for space in spaces(state, network) {
        let is_automatic = |position: &usize| {
            claims[*position].wanted.iter().all(|address| space.index(*address).is_none())
        };
        let automatic: Vec<_> = (0..claims.len()).filter(is_automatic).collect();
        let free = space.owners(state).into_iter().map(|(_, free)| free);
        let free = usize::try_from(free.fold(0, u128::saturating_add)).unwrap_or(usize::MAX);
        if let Some(position) = automatic.get(free).filter(|_| free > 0) {
            let what = describe_ring(state, &space);
            return Some((*position, AddressError::TooFew { what, free, needed: automatic.len() }));
        }
    }
    None
}

/// The rings of a network's IP families.
fn spaces(state: &ClusterState, network: NetworkId) -> Vec<Space> {
    let network = state.networks.get(&network);
    network.map(|network| Rings::new(state).of_network(network)).unwrap_or_default()
}
