//! DNS for the members of a clustered service: its backends resolve their starting peers, even when
//! other clients do not.
//!
//! Normal zones omit the starting backends once one backend is healthy, so the starting members
//! could not find each other. The service's local backends therefore get a variant of the network's
//! zone in their views. The variant exists only while a backend is starting.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dns::{Zone, Zones};
use gossip::{ClusterState, NetworkId, ServiceId};

use crate::services::{self, Service, ServiceTable};
use crate::{Inputs, srv};

/// Adds the peer zones to `zones`, which must be complete. `of_endpoints` returns a network's zone
/// without the records of services.
pub(super) fn add<'a>(
    Inputs { state, local, .. }: &Inputs,
    table: &ServiceTable,
    of_endpoints: impl Fn(NetworkId) -> Option<&'a Zone>,
    zones: &mut Zones,
) {
    for (network, services) in &table.services {
        for (id, service) in services {
            if !hides_peers(service) {
                continue;
            }
            let endpoints = service.backends.values().filter_map(|backend| backend.endpoint);
            let places = endpoints.filter_map(|(id, _)| local.persisted.endpoints.get(&id));
            let sandboxes: BTreeSet<_> = places.map(|place| &place.sandbox).collect();
            let shared = network.to_string();
            let key = format!("{network}/{id}");
            let both = of_endpoints(*network).zip(zones.networks.get(&shared));
            let Some((base, public)) = both.filter(|_| !sandboxes.is_empty()) else { continue };
            let peers = with_peers(state, *network, services, *id, base);
            let zone = Zone { names: peers.names, services: peers.services, ..public.clone() };
            zones.networks.insert(key.clone(), zone);
            for sandbox in sandboxes {
                if let Some(view) = zones.sandboxes.get_mut(sandbox)
                    && let Some(at) = view.networks.iter().position(|known| *known == shared)
                {
                    Arc::make_mut(view).networks[at].clone_from(&key);
                }
            }
        }
    }
}

/// Whether DNS may omit a starting backend.
fn hides_peers(service: &Service) -> bool {
    let has_preference =
        service.local_first || service.backends.values().any(|backend| backend.same_site);
    service.backends.values().any(|backend| backend.starting)
        && (has_preference || !service.uses_starting())
}

/// Builds the network's zone as if service `id` used all its eligible and starting backends.
fn with_peers(
    state: &ClusterState,
    network: NetworkId,
    services: &BTreeMap<ServiceId, Arc<Service>>,
    id: ServiceId,
    base: &Zone,
) -> Zone {
    let mut services = services.clone();
    let mut zone = base.clone();
    if let Some(service) = services.get_mut(&id).map(Arc::make_mut) {
        service.local_first = false;
        for backend in service.backends.values_mut() {
            backend.same_site = false;
            if backend.starting {
                backend.ineligible = None;
            }
        }
    }
    services::add_records(state, network, &services, &mut zone);
    srv::serve(state, network, &services, &mut zone);
    zone
}
