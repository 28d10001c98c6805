//! The DNS zones of this host's networks, and each sandbox's view of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use dns::{SandboxView, Upstreams, Zone, Zones};
use gossip::{ClusterState, Endpoint, Network, NetworkId};
use imbl::OrdMap;
use types::extend_packed;

use super::services::{self, ServiceTable};
use super::site::{PlacedEndpoint, Site, by_sandbox};
use super::{Inputs, replica_names, srv, uplink};
use crate::dns_family::dns_addresses;
use crate::local::LocalNode;
use crate::replica_names::NameFilter;

/// Builds the zones by adding the records of services to those of each network's endpoints.
pub(super) fn with_services<'a>(
    Inputs { state, local, .. }: &Inputs,
    endpoint_zones: impl Iterator<Item = (NetworkId, &'a Zone)>,
    table: &ServiceTable,
) -> Zones {
    let mut zones = Zones { ttl: local.dns_ttl, ..Zones::default() };
    for (network, endpoint_zone) in endpoint_zones {
        let mut zone = endpoint_zone.clone();
        if let Some(services) = table.services.get(&network) {
            services::add_records(state, network, services, &mut zone);
            srv::serve(state, network, services, &mut zone);
        }
        zones.networks.insert(network.to_string(), zone);
    }
    zones
}

/// The zone of a network's endpoints.
///
/// A name resolves to the one endpoint that holds it. An alias resolves to every endpoint that has
/// it, unless an equal name has addresses. An unreachable or replaced endpoint keeps its name
/// without addresses, so that queries for it are not sent upstream. A PTR record has a name that
/// resolves only to its endpoint.
pub(super) fn zone(inputs: &Inputs, network: &Network, endpoints: &[&Endpoint]) -> Zone {
    let served: Vec<_> = endpoints
        .iter()
        .map(|endpoint| (*endpoint, served_addresses(inputs, network.id, endpoint)))
        .collect();
    let filter = NameFilter::new(&inputs.state, network.id);
    // Only the names of remote nodes are checked.
    let is_served: NameCheck =
        &|endpoint, name| endpoint.node == inputs.local.id || filter.accepts(endpoint, name);
    let mut names: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    for (endpoint, addresses) in &served {
        if let Some(name) = held_name(is_served, endpoint) {
            names.entry(name).or_insert_with(|| addresses.clone());
        }
    }
    for (alias, addresses) in aliases(is_served, &served) {
        let name_addresses = names.entry(alias).or_default();
        if name_addresses.is_empty() {
            *name_addresses = addresses;
        }
    }
    let contested: BTreeSet<_> =
        endpoints.iter().filter_map(|endpoint| endpoint.conflict).collect();
    let mut pointers = BTreeMap::new();
    for (endpoint, addresses) in &served {
        let is_contested = contested.contains(&endpoint.body.id);
        let mut candidates = pointer_names(is_served, endpoint, is_contested);
        if let Some(name) = candidates.find(|name| names.get(name) == Some(addresses)) {
            let name = Arc::<str>::from(name);
            pointers.extend(endpoint.body.addresses().map(|address| (address, name.clone())));
        }
    }
    let mut zone = Zone { name: network.dns_name(), ..Zone::default() };
    extend_packed(&mut zone.names, names);
    extend_packed(&mut zone.pointers, pointers);
    zone
}

/// Tells whether this host serves a name or alias of an endpoint.
type NameCheck<'a> = &'a dyn Fn(&Endpoint, &str) -> bool;

/// The endpoint's name in lower case, unless another endpoint holds it.
fn held_name(is_served: NameCheck, endpoint: &Endpoint) -> Option<String> {
    let name = endpoint.body.name.as_ref().filter(|_| endpoint.conflict.is_none())?;
    Some(name.to_lowercase()).filter(|name| is_served(endpoint, name))
}

/// The names for an endpoint's PTR records, in order of preference. A name that other endpoints
/// claim too comes last, because it passes to one of them when this one restarts.
fn pointer_names<'a>(
    is_served: NameCheck,
    endpoint: &'a Endpoint,
    is_contested: bool,
) -> impl Iterator<Item = String> + use<'a> {
    let task = replica_names::task_name(&endpoint.body).cloned();
    let name = held_name(is_served, endpoint);
    let (unique, contested) = if is_contested { (None, name) } else { (name, None) };
    let ids = replica_names::short_ids(&endpoint.body).cloned();
    task.into_iter().chain(unique).chain(ids).chain(contested)
}

/// The addresses of each alias, without duplicates.
fn aliases(
    is_served: NameCheck,
    served: &[(&Endpoint, Vec<IpAddr>)],
) -> BTreeMap<String, Vec<IpAddr>> {
    let mut aliases: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    for (endpoint, own) in served {
        for alias in endpoint.body.dns_aliases().map(|alias| alias.to_lowercase()) {
            if !is_served(endpoint, &alias) {
                continue;
            }
            // Endpoints share no address, so only an endpoint that repeats an alias adds duplicates.
            let addresses = aliases.entry(alias).or_default();
            if !addresses.ends_with(own) {
                addresses.extend(own);
            }
        }
    }
    aliases
}

/// The addresses that DNS returns for `endpoint`. An unreachable or replaced one has none.
fn served_addresses(inputs: &Inputs, network: NetworkId, endpoint: &Endpoint) -> Vec<IpAddr> {
    let Inputs { state, unreachable, .. } = inputs;
    let is_unreachable = unreachable.has(endpoint) || state.has_lost_interface(endpoint.body.id);
    if is_unreachable || state.is_replaced_by_up(endpoint) {
        return Vec::new();
    }
    dns_addresses(state, network, endpoint.body.addresses())
}

/// What a sandbox's DNS view depends on. Sandboxes with equal keys share one view.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ViewKey<'a> {
    /// The sandbox's networks, as indices into the list of sites.
    site_indices: Vec<usize>,
    /// The sandbox's own upstream DNS servers.
    upstreams: &'a [IpAddr],
    /// Whether one of its endpoints [is unidentified](is_unidentified).
    is_unidentified: bool,
}

/// The DNS view of each of these endpoints' sandboxes.
pub(super) fn sandboxes(
    state: &ClusterState,
    local: &LocalNode,
    placed: &[PlacedEndpoint<'_>],
    sites: &[Site<'_>],
) -> OrdMap<String, Arc<SandboxView>> {
    let mut shared_views = BTreeMap::new();
    let mut views = OrdMap::new();
    for (sandbox, placed_in_sandbox) in by_sandbox(placed) {
        let mut endpoints = placed_in_sandbox.iter().map(|(endpoint, _)| endpoint);
        let site_indices: Vec<_> =
            endpoints.clone().filter_map(|endpoint| site_index(local, sites, endpoint)).collect();
        if site_indices.is_empty() {
            continue;
        }
        let key = ViewKey {
            site_indices,
            upstreams: local.persisted.name_servers.get(sandbox).map_or(&[], Vec::as_slice),
            is_unidentified: endpoints.any(|endpoint| is_unidentified(local, endpoint)),
        };
        let view = shared_views
            .entry(key)
            .or_insert_with_key(|key| Arc::new(sandbox_view(state, local, sites, key)));
        views.insert(sandbox.clone(), view.clone());
    }
    views
}

/// The index of the endpoint's network in `sites`. `None` while a container engine has not mounted
/// the endpoint.
fn site_index(local: &LocalNode, sites: &[Site<'_>], endpoint: &Endpoint) -> Option<usize> {
    if local.persisted.engines.get(&endpoint.body.id).is_some_and(|engine| !engine.mounted) {
        return None;
    }
    sites.iter().position(|site| site.network.id == endpoint.body.network)
}

fn sandbox_view(
    state: &ClusterState,
    local: &LocalNode,
    sites: &[Site<'_>],
    key: &ViewKey<'_>,
) -> SandboxView {
    let networks: Vec<_> = key.site_indices.iter().map(|index| sites[*index].network).collect();
    let host = networks.iter().find_map(|network| host_addresses(state, local, network));
    let servers = key.upstreams.iter().map(|server| SocketAddr::new(*server, DNS_PORT)).collect();
    SandboxView {
        networks: networks.iter().map(|network| network.id.to_string()).collect(),
        host: host.unwrap_or_default(),
        forward: networks.iter().any(|network| !network.body.internal),
        // Any attached container may have an engine's resolver. The DNS server checks for one when
        // it forwards a query.
        engine: true,
        upstreams: Upstreams { servers },
        unidentified: key.is_unidentified,
        filter: None,
    }
}

/// This host's addresses on the uplink of `network`. `None` if the network is internal or has no
/// uplink.
fn host_addresses(
    state: &ClusterState,
    local: &LocalNode,
    network: &Network,
) -> Option<Vec<IpAddr>> {
    if network.body.internal {
        return None;
    }
    let slot = local.persisted.uplinks.get(&network.body.vni)?;
    let host = uplink(state, network, local, *slot).host;
    Some(dns_addresses(state, network.id, host.iter().map(ipnet::IpNet::addr)))
}

/// Whether a local Docker endpoint has not received its labels yet. Labels and names arrive together,
/// and the names always include the container's ID.
pub(crate) fn is_unidentified(local: &LocalNode, Endpoint { body, .. }: &Endpoint) -> bool {
    body.is_unnamed() && local.persisted.engines.contains_key(&body.id)
}

const DNS_PORT: u16 = 53;
