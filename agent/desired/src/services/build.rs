//! Builds the service table from the cluster state and from what this host can reach.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use gossip::{ClusterState, Endpoint, NetworkId, service};

use super::affected::{Affected, InvalidClaims};
use super::{Affinity, Backend, EndpointMode, Ineligible, Service, ServiceTable, is_starting};
use crate::Inputs;
use crate::addresses::{ClaimState, Spaces, vips_in};
use crate::ports::{Publisher, held};
use crate::publishing::{ClusterPorts, LocalPorts};
use crate::site::Site;

/// Table entries by network and id.
type Entries<Id> = BTreeMap<NetworkId, BTreeMap<Id, Arc<Service>>>;

/// The previous inputs and their service table.
#[derive(Debug, Default)]
pub(crate) struct ServiceCache {
    inputs: Option<(Inputs, InvalidClaims)>,
    table: ServiceTable,
}

impl ServiceCache {
    /// The table for the networks in `sites`. Entries that equal those of the previous table are
    /// shared with it.
    pub(crate) fn follow(
        &mut self,
        current: &Inputs,
        spaces: &Spaces,
        sites: &[Site<'_>],
        published: &LocalPorts,
        invalid: &InvalidClaims,
    ) -> &ServiceTable {
        let before = self.inputs.replace((current.clone(), invalid.clone()));
        let affected = before.as_ref().and_then(|(before, was_invalid)| {
            Affected::between([before, current], [was_invalid, invalid], &self.table)
        });
        self.table = self.table.next(current, affected.as_ref(), spaces, sites, published, invalid);
        &self.table
    }
}

impl ServiceTable {
    /// Reuses the backend lists of the services that are not `affected`.
    fn next(
        &self,
        inputs: &Inputs,
        affected: Option<&Affected<'_>>,
        spaces: &Spaces,
        sites: &[Site<'_>],
        published: &LocalPorts,
        invalid: &InvalidClaims,
    ) -> Self {
        let state = &inputs.state;
        let mut table = Self::default();
        let claims: Vec<_> = sites
            .iter()
            .map(|site| vips_in(state, &spaces[&site.network.id], site.network))
            .collect();
        for service in state.services.values() {
            for (site, claims) in sites.iter().zip(&claims) {
                let network = site.network.id;
                let spec = &service.body.spec;
                let Some(on) = service.body.networks.get(&network) else { continue };
                let is_valid = |vip: &IpAddr| {
                    claims.get(&(service.id, *vip)).is_some_and(ClaimState::is_valid)
                };
                let mode = match spec.mode {
                    service::EndpointMode::Vip => {
                        EndpointMode::Vip(on.vips().filter(is_valid).collect())
                    }
                    service::EndpointMode::Dnsrr => EndpointMode::DnsRoundRobin,
                };
                let ports = published.mappings_for(Publisher::Service(service.id), network);
                let consistent_buckets = consistent_buckets(spec);
                let previous = self.services.get(&network).and_then(|on| on.get(&service.id));
                if let Some((previous, affected)) = previous.zip(affected)
                    && (&previous.mode, &previous.ports[..]) == (&mode, ports)
                    && previous.consistent_buckets == consistent_buckets
                    && !affected.includes(service)
                {
                    debug_assert_eq!(
                        previous.backends,
                        backends(inputs, service, network, invalid)
                    );
                    table.services.entry(network).or_default().insert(service.id, previous.clone());
                    continue;
                }
                let entry = Service {
                    key: service.id.to_string(),
                    mode,
                    ports: ports.to_vec(),
                    affinity: spec.affinity,
                    consistent_buckets,
                    local_first: spec.local_first,
                    backends: backends(inputs, service, network, invalid),
                };
                insert(&mut table.services, &self.services, network, service.id, entry);
            }
        }
        for (id, network, ports) in published.endpoints() {
            if let Some(endpoint) = state.endpoints.get(&id).filter(|_| !invalid.contains_key(&id))
            {
                let entry = of_endpoint(state, endpoint, ports);
                insert(&mut table.endpoints, &self.endpoints, network, id, entry);
            }
        }
        table.add_cluster_ports(inputs, sites);
        table
    }

    fn add_cluster_ports(&mut self, inputs: &Inputs, sites: &[Site<'_>]) {
        let with_sandboxes = || sites.iter().filter(|site| site.need.endpoint);
        if with_sandboxes().next().is_none()
            || inputs.state.services.values().flat_map(held).next().is_none()
        {
            return;
        }
        let cluster = ClusterPorts::new(&inputs.state, &inputs.peers, &inputs.local);
        let mut ports = cluster.ports();
        self.cluster_ports =
            with_sandboxes().filter_map(|site| ports.remove_entry(&site.network.id)).collect();
        if !self.cluster_ports.is_empty() {
            self.nodes = cluster.nodes();
        }
    }
}

/// The base number of buckets of a service with client affinity.
fn consistent_buckets(spec: &service::ServiceSpec) -> Option<u32> {
    let ports = spec.ports.iter().map(|port| usize::from(port.count));
    (spec.affinity == Affinity::ClientIp)
        .then(|| loadbalancer::slots::consistent::base(ports.sum()))
}

/// Inserts an entry, reusing the previous allocation if nothing changed.
fn insert<Id: Ord>(
    entries: &mut Entries<Id>,
    previous: &Entries<Id>,
    network: NetworkId,
    id: Id,
    entry: Service,
) {
    let previous = previous.get(&network).and_then(|entries| entries.get(&id));
    let entry = previous.filter(|old| ***old == entry).cloned().unwrap_or_else(|| Arc::new(entry));
    entries.entry(network).or_default().insert(id, entry);
}

fn backends(
    Inputs { state, unreachable, local, .. }: &Inputs,
    service: &service::Service,
    network: NetworkId,
    invalid: &InvalidClaims,
) -> BTreeMap<String, Backend> {
    let site_label = service.body.spec.prefer_same.as_deref();
    let mut backends = BTreeMap::new();
    for selected in state.backends_of(service) {
        let Endpoint { node, body, .. } = selected.endpoint;
        if body.network != network {
            continue;
        }
        let claim = invalid.get(&body.id).copied().unwrap_or(ClaimState::Held);
        let backend = Backend {
            endpoint: Some((body.id, *node)),
            v4: body.ipv4,
            v6: body.ipv6,
            weight: selected.weight,
            local: *node == local.id,
            same_site: site_label.is_some_and(|key| state.have_same_label(key, [local.id, *node])),
            ineligible: Ineligible::for_backend(&selected, claim, unreachable),
            starting: is_starting(&selected, claim, unreachable),
        };
        backends.insert(body.id.to_string(), backend);
    }
    for (_, address, failure) in crate::external::backends(state, unreachable, service, network) {
        let backend = backends.entry(address.to_string()).or_insert(Backend {
            endpoint: None,
            v4: if let IpAddr::V4(v4) = address { Some(v4) } else { None },
            v6: if let IpAddr::V6(v6) = address { Some(v6) } else { None },
            weight: 1,
            local: false,
            same_site: false,
            ineligible: Some(Ineligible::Unhealthy),
            starting: false,
        });
        // The service may list an address with several ports. The address is healthy if any of
        // those ports responds.
        if failure.is_none() {
            backend.ineligible = None;
        }
    }
    backends
}

/// The entry for a local endpoint that publishes ports itself. Health checks do not apply to it.
fn of_endpoint(state: &ClusterState, endpoint: &Endpoint, ports: &[super::PortMapping]) -> Service {
    let Endpoint { node, body, .. } = endpoint;
    let node_draining = state.drained.contains(node).then_some(Ineligible::NodeDraining);
    let draining = state.is_draining(body.id).then_some(Ineligible::Draining);
    let replaced = state.is_replaced_by_up(endpoint).then_some(Ineligible::Replaced);
    let backend = Backend {
        endpoint: Some((body.id, *node)),
        v4: body.ipv4,
        v6: body.ipv6,
        weight: 1,
        local: true,
        same_site: false,
        ineligible: replaced.or(node_draining).or(draining),
        starting: false,
    };
    Service {
        key: body.id.to_string(),
        mode: EndpointMode::DnsRoundRobin,
        ports: ports.to_vec(),
        affinity: Affinity::None,
        consistent_buckets: None,
        local_first: false,
        backends: BTreeMap::from([(body.id.to_string(), backend)]),
    }
}
