//! The DNS zones of this host's networks, and each sandbox's view of them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use dns::{SandboxView, Upstreams, Zone, Zones};
use gossip::{ClusterState, Endpoint, Network, NetworkId};
use imbl::OrdMap;
use types::extend_packed;

use super::services::{self, ServiceTable};
use super::site::{PlacedEndpoint, Site, by_sandbox};
use super::{Inputs, srv, uplink};
use crate::dns_family::dns_addresses;
use crate::local::LocalNode;

/// Builds the zones by adding the records of services to those of each network's endpoints.
pub(super) fn with_services<'a>(
    Inputs { state, local, .. }: &Inputs,
    of_endpoints: impl Iterator<Item = (NetworkId, &'a Zone)>,
    table: &ServiceTable,
) -> Zones {
    let zone = |(network, zone): (NetworkId, &Zone)| {
        let mut zone = zone.clone();
        if let Some(services) = table.services.get(&network) {
            services::add_records(state, network, services, &mut zone);
            srv::serve(state, network, services, &mut zone);
        }
        (network.to_string(), zone)
    };
    Zones { networks: of_endpoints.map(zone).collect(), ttl: local.dns_ttl, ..Zones::default() }
}

/// The zone of a network's endpoints. A name belongs to its holder. Aliases are shared, and names
/// override them. Names that a remote node may not use are ignored. The name of an unreachable or
/// replaced endpoint stays in the zone without records, so queries for it are not sent upstream.
pub(super) fn zone(inputs: &Inputs, network: &Network, endpoints: &[&Endpoint]) -> Zone {
    let Inputs { state, unreachable, local, .. } = inputs;
    let may_name = |endpoint: &Endpoint, name: &str| {
        endpoint.node == local.id || state.may_name(endpoint.node, name)
    };
    let in_reach = |endpoint: &Endpoint| -> Vec<IpAddr> {
        let is_cut_off = unreachable.has(endpoint) || state.has_lost_interface(endpoint.body.id);
        match is_cut_off || state.is_replaced_by_up(endpoint) {
            true => Vec::new(),
            false => dns_addresses(state, network.id, endpoint.body.addresses()),
        }
    };
    let mut names: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    let mut pointers = Vec::new();
    for endpoint in endpoints.iter().filter(|endpoint| endpoint.conflict.is_none()) {
        let Some(name) = endpoint.body.name.as_deref().map(str::to_lowercase) else { continue };
        if may_name(endpoint, &name)
            && let Entry::Vacant(free) = names.entry(name)
        {
            let owner = Arc::<str>::from(free.key().as_str());
            pointers.extend(endpoint.body.addresses().map(|address| (address, owner.clone())));
            free.insert(in_reach(endpoint));
        }
    }
    let mut aliases: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    for endpoint in endpoints {
        let aliased = endpoint.body.dns_aliases().map(|alias| alias.to_lowercase());
        for alias in aliased.filter(|alias| may_name(endpoint, alias)) {
            let shared = aliases.entry(alias).or_default();
            for address in in_reach(endpoint) {
                if !shared.contains(&address) {
                    shared.push(address);
                }
            }
        }
    }
    for (alias, addresses) in aliases {
        let named = names.entry(alias).or_default();
        if named.is_empty() {
            *named = addresses;
        }
    }
    let mut zone = Zone { name: network.dns_name(), ..Zone::default() };
    extend_packed(&mut zone.names, names);
    extend_packed(&mut zone.pointers, BTreeMap::from_iter(pointers));
    zone
}

/// The DNS view of each of these endpoints' sandboxes.
pub(super) fn sandboxes(
    state: &ClusterState,
    local: &LocalNode,
    placed: &[PlacedEndpoint<'_>],
    sites: &[Site<'_>],
) -> OrdMap<String, Arc<SandboxView>> {
    let view = |(on, servers, unidentified): &(Vec<usize>, &[IpAddr], bool)| {
        let networks = || on.iter().map(|at| sites[*at].network);
        let host = networks().filter(|network| !network.body.internal).find_map(|network| {
            let slot = local.persisted.uplinks.get(&network.body.vni)?;
            let host = uplink(state, network, local, *slot).host;
            Some(dns_addresses(state, network.id, host.iter().map(ipnet::IpNet::addr)))
        });
        let servers = servers.iter().map(|server| SocketAddr::new(*server, DNS_PORT)).collect();
        Arc::new(SandboxView {
            networks: networks().map(|network| network.id.to_string()).collect(),
            host: host.unwrap_or_default(),
            forward: networks().any(|network| !network.body.internal),
            // Any attached container may have an engine's resolver. The DNS server checks for one
            // when it forwards a query.
            engine: true,
            upstreams: Upstreams { servers },
            unidentified: *unidentified,
            filter: None,
        })
    };
    let site = |(endpoint, _): &PlacedEndpoint<'_>| {
        let is_there = local.persisted.engines.get(&endpoint.body.id).is_none_or(|e| e.mounted);
        sites.iter().position(|site| site.network.id == endpoint.body.network).filter(|_| is_there)
    };
    let mut shared_views = BTreeMap::new();
    let views = by_sandbox(placed).filter_map(|(sandbox, its)| {
        let on: Vec<_> = its.iter().filter_map(site).collect();
        let servers = local.persisted.name_servers.get(sandbox).map_or(&[][..], Vec::as_slice);
        let key = (on, servers, its.iter().any(|(endpoint, _)| is_unidentified(local, endpoint)));
        (!key.0.is_empty())
            .then(|| (sandbox.clone(), shared_views.entry(key).or_insert_with_key(view).clone()))
    });
    views.collect()
}

/// Whether a local Docker endpoint has not received its labels yet. Labels and names arrive together,
/// and the names always include the container's ID.
pub(crate) fn is_unidentified(local: &LocalNode, Endpoint { body, .. }: &Endpoint) -> bool {
    body.is_unnamed() && local.persisted.engines.contains_key(&body.id)
}

const DNS_PORT: u16 = 53;
