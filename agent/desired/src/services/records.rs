//! DNS address and pointer records for services.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use api::compose::HOSTNAME;
use dns::Zone;
use gossip::{ClusterState, Level, NetworkId, ServiceId, Tag, service};

use super::{Backend, EndpointMode, Ineligible, Service};
use crate::dns_family::dns_addresses;
use crate::replica_names::short_ids;

/// Adds the address and pointer records of a network's services to its zone. Service names override
/// endpoint names, and so do service aliases.
pub(crate) fn add_records(
    state: &ClusterState,
    network: NetworkId,
    services: &BTreeMap<ServiceId, Arc<Service>>,
    zone: &mut Zone,
) {
    let mut own = BTreeMap::new();
    let mut aliases = BTreeMap::<String, Vec<IpAddr>>::new();
    let mut tasks_of_aliases = BTreeMap::<String, Vec<IpAddr>>::new();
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
        for alias in service.body.networks.get(&network).into_iter().flat_map(|on| &on.aliases) {
            let alias = alias.to_lowercase();
            if let Some(name) = tasks_name(service, &zone.name, &alias) {
                tasks_of_aliases.entry(name).or_default().extend(&backends);
            }
            if is_hostname(state, service, &alias) {
                let containers = dns_addresses(state, network, containers(entry));
                aliases.entry(alias).or_default().extend(containers);
            } else {
                aliases.entry(alias).or_default().extend(&addresses);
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
    for name in aliases.keys().chain(own.keys()) {
        point_to_container_id(state, network, name, zone);
    }
    for (name, addresses) in tasks_of_aliases {
        zone.names.entry(name).or_insert(addresses);
    }
    zone.names.extend(aliases);
    zone.names.extend(own);
}

/// Whether an alias of the service is the fixed `hostname` of a Swarm file, which resolves to its
/// containers. Below level 7 it is an ordinary alias, so that all hosts give the same answer.
pub fn is_hostname(state: &ClusterState, service: &service::Service, alias: &str) -> bool {
    let hostname = service.body.spec.labels.get(HOSTNAME);
    state.level() >= Level::PATHS && hostname.is_some_and(|hostname| hostname == alias)
}

/// The lower-case name `tasks.ALIAS`, if the service has that record on the network whose DNS name
/// is `network`. A host name has none, as in Swarm. With a dot it would shadow a public name, and
/// with the network's name a service named `tasks`.
///
/// Only the services of Swarm files have such records. The aliases of other services include their
/// `hostname` and `container_name`, so `hostname: dev` would shadow the public name `tasks.dev`.
pub fn tasks_name(service: &service::Service, network: &str, alias: &str) -> Option<String> {
    let alias = alias.to_lowercase();
    let spec = &service.body.spec;
    let is_hostname = spec.labels.get(HOSTNAME) == Some(&alias);
    if spec.swarm.is_none() || is_hostname || alias.contains('.') || alias == network {
        return None;
    }
    Some(format!("tasks.{alias}"))
}

/// Replaces the PTR records of the endpoint that holds `name`, which a service is about to override.
fn point_to_container_id(state: &ClusterState, network: NetworkId, name: &str, zone: &mut Zone) {
    let Some(addresses) = zone.names.get(name) else { return };
    let Some(address) = addresses.first() else { return };
    if zone.pointers.get(address).is_none_or(|target| **target != *name) {
        return;
    }
    for endpoint in state.endpoints.with(Tag::Address(network, *address)) {
        let mut ids = short_ids(&endpoint.body);
        let Some(id) = ids.find(|id| zone.names.get(*id) == Some(addresses)) else { continue };
        for address in endpoint.body.addresses() {
            if let Some(target) = zone.pointers.get_mut(&address).filter(|own| ***own == *name) {
                *target = id.as_str().into();
            }
        }
    }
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

/// The addresses of the eligible backends, or else of the others that may become eligible. The
/// members of a cluster must resolve each other before any of them is ready.
fn containers(service: &Service) -> Vec<IpAddr> {
    let eligible = eligible(service);
    if !eligible.is_empty() {
        return eligible;
    }
    let waiting = service.backends.values().filter(|backend| {
        backend.candidate().is_some()
            && !matches!(backend.ineligible, Some(Ineligible::SecondReplica { .. }))
    });
    waiting.flat_map(Backend::addresses).collect()
}
