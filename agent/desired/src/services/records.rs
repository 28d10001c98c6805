//! DNS address and pointer records for services.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use dns::Zone;
use gossip::{ClusterState, NetworkId, ServiceId, service};

use super::{EndpointMode, Service};
use crate::dns_family::dns_addresses;

/// Adds the address and pointer records of a network's services to its zone. Service names override
/// endpoint names.
pub(crate) fn add_records(
    state: &ClusterState,
    network: NetworkId,
    services: &BTreeMap<ServiceId, Arc<Service>>,
    zone: &mut Zone,
) {
    let mut own = BTreeMap::new();
    let mut aliases = BTreeMap::<String, Vec<IpAddr>>::new();
    for (id, entry) in services {
        let Some(service) = state.services.get(id) else { continue };
        let backends = dns_addresses(state, network, eligible(entry));
        let addresses = match &entry.mode {
            EndpointMode::Vip(vips) => {
                // Return only families that have a backend, because some clients try just one
                // address. A service without backends returns all its VIPs.
                let all = || entry.backends.values().filter(|b| b.candidate().is_some());
                let has = |v4| all().any(|b| if v4 { b.v4.is_some() } else { b.v6.is_some() });
                let is_of_use = |vip: &&IpAddr| all().next().is_none() || has(vip.is_ipv4());
                dns_addresses(state, network, vips.iter().filter(is_of_use).copied())
            }
            EndpointMode::DnsRoundRobin => backends.clone(),
        };
        if let Some(on) = service.body.networks.get(&network) {
            for alias in &on.aliases {
                aliases.entry(alias.to_lowercase()).or_default().extend(&addresses);
            }
        }
        let names = names_of(service, network);
        if let (Some(name), EndpointMode::Vip(vips)) = (names.first(), &entry.mode) {
            zone.pointers.extend(vips.iter().map(|vip| (*vip, name.clone())));
        }
        for name in names {
            own.insert(format!("tasks.{name}"), backends.clone());
            own.insert(name, addresses.clone());
        }
    }
    zone.names.extend(aliases);
    zone.names.extend(own);
}

/// The lower-case DNS names of a service on a network: `<name>` and `<project>_<name>`. If another
/// service holds `<name>`, it keeps the second on a network with discovery, and none elsewhere.
pub fn names_of(service: &service::Service, network: NetworkId) -> Vec<String> {
    if service.shares_name_on.contains(&network) {
        return vec![service.name().to_lowercase()];
    }
    if service.names.get(&network).is_none_or(|claimed| claimed.conflict.is_some()) {
        return Vec::new();
    }
    let spec = &service.body.spec;
    let full = service.conflict.is_none().then(|| spec.full_name());
    [spec.name.clone()].into_iter().chain(full).map(|name| name.to_lowercase()).collect()
}

/// The addresses of the backends that get new connections from this host.
fn eligible(service: &Service) -> Vec<IpAddr> {
    service.selected().into_iter().flat_map(|(_, backend)| backend.addresses()).collect()
}
