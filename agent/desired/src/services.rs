//! Services inside networks: who gets new flows from here, and their names.

use std::collections::BTreeMap;
use std::net::IpAddr;

use dns::Zone;
use gossip::service::{self, EndpointMode, Ineligible};
use gossip::{ClusterState, EndpointId, NetworkId, ServiceId};
use loadbalancer::{Backend, Service};

use super::published::Published;
use super::{Inputs, Site};
use crate::addresses::{ClaimState, Rings, vips_on};
use crate::ports::Publisher;

/// The services of each network of this host.
pub(super) type Balanced = BTreeMap<NetworkId, BTreeMap<ServiceId, Service>>;

/// Every service of this host's networks, with its backends as seen from here.
pub(super) fn balanced(
    inputs: &Inputs,
    rings: &Rings<'_>,
    sites: &[Site<'_>],
    published: &Published,
    counts: impl Fn(&EndpointId) -> bool,
) -> Balanced {
    let state = &inputs.state;
    let held: Vec<_> = sites.iter().map(|site| vips_on(state, rings, site.network)).collect();
    let mut balanced = Balanced::new();
    for service in state.services.values() {
        for (site, held) in sites.iter().zip(&held) {
            let Some(on) = service.body.networks.get(&site.network.id) else { continue };
            let mode = match service.body.spec.mode {
                EndpointMode::Vip => {
                    let counts = |vip: &IpAddr| {
                        held.get(&(service.id, *vip)).is_some_and(ClaimState::counts)
                    };
                    loadbalancer::EndpointMode::Vip(on.vips().filter(counts).collect())
                }
                EndpointMode::Dnsrr => loadbalancer::EndpointMode::DnsRoundRobin,
            };
            let seen = Service {
                name: service.id.to_string(),
                mode,
                affinity: service.body.spec.affinity,
                local_first: service.body.spec.local_first,
                backends: backends(inputs, service, site.network.id, &counts),
                ports: published.of(Publisher::Service(service.id), site.network.id).to_vec(),
            };
            balanced.entry(site.network.id).or_default().insert(service.id, seen);
        }
    }
    balanced
}

/// Puts the services of one network among its names, where they go before endpoints.
pub(super) fn name(
    state: &ClusterState,
    network: NetworkId,
    services: &BTreeMap<ServiceId, Service>,
    zone: &mut Zone,
) {
    let (mut own, mut aliases) = (BTreeMap::new(), BTreeMap::<String, Vec<IpAddr>>::new());
    for (id, balanced) in services {
        let Some(service) = state.services.get(id) else { continue };
        let backends = eligible(balanced);
        let addresses = match &balanced.mode {
            loadbalancer::EndpointMode::Vip(vips) => {
                // clients that try one address alone get one that somebody can answer at
                let all = || balanced.backends.values();
                let has = |v4| all().any(|b| if v4 { b.v4.is_some() } else { b.v6.is_some() });
                let is_of_use = |vip: &&IpAddr| all().len() == 0 || has(vip.is_ipv4());
                vips.iter().filter(is_of_use).copied().collect()
            }
            loadbalancer::EndpointMode::DnsRoundRobin => backends.clone(),
        };
        if let Some(on) = service.body.networks.get(&network) {
            for alias in &on.aliases {
                aliases.entry(alias.to_lowercase()).or_default().extend(&addresses);
            }
        }
        let names = names_of(service, network);
        if let (Some(name), loadbalancer::EndpointMode::Vip(vips)) = (names.first(), &balanced.mode)
        {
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

/// The names that a service holds on a network, lower case: its own, and that of its project with it. None if another service holds
/// the first: then it works by its addresses.
pub fn names_of(service: &service::Service, network: NetworkId) -> Vec<String> {
    if service.names.get(&network).is_none_or(|claimed| claimed.conflict.is_some()) {
        return Vec::new();
    }
    let spec = &service.body.spec;
    let full = service.conflict.is_none().then(|| spec.full_name());
    [spec.name.clone()].into_iter().chain(full).map(|name| name.to_lowercase()).collect()
}

fn backends(
    Inputs { state, unreachable, local, .. }: &Inputs,
    service: &service::Service,
    network: NetworkId,
    counts: impl Fn(&EndpointId) -> bool,
) -> BTreeMap<String, Backend> {
    let mut backends = BTreeMap::new();
    for backend in state.backends_of(service) {
        let endpoint = backend.endpoint;
        let here = endpoint.body.network == network;
        if !here
            || !counts(&endpoint.body.id)
            || backend.ineligible == Some(Ineligible::NodeNotAllowed)
        {
            continue;
        }
        let draining =
            matches!(backend.ineligible, Some(Ineligible::Draining | Ineligible::NodeDraining));
        let seen = Backend {
            v4: endpoint.body.ipv4,
            v6: endpoint.body.ipv6,
            weight: backend.weight,
            local: endpoint.node == local.id,
            healthy: backend.ineligible.is_none() || draining,
            reachable: !unreachable.has(endpoint),
            draining,
        };
        backends.insert(endpoint.body.id.to_string(), seen);
    }
    for (_, address, wrong) in unreachable.outside(service) {
        let seen = Backend {
            v4: if let IpAddr::V4(v4) = address { Some(v4) } else { None },
            v6: if let IpAddr::V6(v6) = address { Some(v6) } else { None },
            weight: 1,
            local: false,
            healthy: wrong.is_none(),
            reachable: true,
            draining: false,
        };
        // several of its ports may be asked for
        let known = backends.entry(address.to_string()).or_insert_with(|| seen.clone());
        known.healthy |= seen.healthy;
    }
    backends
}

/// Addresses of the backends that get new flows from here.
fn eligible(service: &Service) -> Vec<IpAddr> {
    let eligible = service.eligible().into_iter();
    let backends = eligible.filter_map(|key| service.backends.get(key));
    backends
        .flat_map(|b| b.v4.map(IpAddr::from).into_iter().chain(b.v6.map(IpAddr::from)))
        .collect()
}
