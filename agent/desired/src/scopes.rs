//! The DNS names that resolve differently inside a service's own containers: its names and its
//! links.
//!
//! Inside a backend, a name of its service resolves only to that backend. A server can then bind to
//! the name. A health check also tests the backend itself, and cannot fall back to a sibling's
//! address when the connection is refused. A name that lists several peers (`dnsrr`, or an alias of
//! several services) still lists them after the backend, because clusters use it for discovery.

use std::collections::BTreeMap;
use std::sync::Arc;

use dns::{Scope, ScopedName, Zones};
use gossip::service::{self, EndpointMode, HealthGate, Probe, ServiceSpec};
use gossip::{ClusterState, Endpoint, NetworkId, ServiceId};

use crate::Inputs;
use crate::dns_family::dns_addresses;
use crate::services::{Service, ServiceTable, names_of};

/// Adds the scopes of local sandboxes to `zones`, which must already have the records of services.
pub(super) fn add(inputs: &Inputs, table: &ServiceTable, zones: &mut Zones) {
    for (network, services) in &table.services {
        let key = network.to_string();
        if !zones.networks.contains_key(&key) {
            continue;
        }
        let owners = Owners::new(&inputs.state, *network, services);
        let namesakes = services.keys().filter_map(|id| inputs.state.services.get(id));
        let namesakes =
            namesakes.filter(|namesake| namesake.shares_name_on.contains(network)).collect();
        let mut scopes =
            Scopes { inputs, zones, namesakes, network: *network, all: BTreeMap::new() };
        let mut scoped_names: Vec<_> = owners.0.keys().cloned().collect();
        for (id, entry) in services {
            let Some(service) = inputs.state.services.get(id) else { continue };
            scoped_names.extend(service.body.spec.links.keys().cloned());
            scopes.add_service(service, entry, &owners);
        }
        let all = scopes.all;
        if let Some(zone) = zones.networks.get_mut(&key) {
            zone.scopes = all.into();
            zone.scoped_names = scoped_names.into_iter().collect();
        }
    }
}

/// What each service name and alias of a network belongs to.
struct Owners(BTreeMap<String, Owner>);

#[derive(Clone, Copy, PartialEq)]
enum Owner {
    /// A service's own name. An equal alias on another service has no effect.
    Service,
    /// An alias of one service.
    Alias,
    /// An alias of several services.
    SharedAlias,
}

impl Owners {
    fn new(
        state: &ClusterState,
        network: NetworkId,
        services: &BTreeMap<ServiceId, Arc<Service>>,
    ) -> Self {
        let services = || services.keys().filter_map(|id| state.services.get(id));
        let mut owners = BTreeMap::new();
        for alias in services().flat_map(|service| aliases(service, network)) {
            owners.entry(alias).and_modify(|of| *of = Owner::SharedAlias).or_insert(Owner::Alias);
        }
        let names = services().flat_map(|service| inner_names(service, network));
        owners.extend(names.map(|name| (name, Owner::Service)));
        Self(owners)
    }

    /// The names of a service, and what they resolve to in its backends.
    fn own_names(
        &self,
        service: &service::Service,
        network: NetworkId,
    ) -> Vec<(String, ScopedName)> {
        let spec = &service.body.spec;
        let aliases = aliases(service, network).filter(|alias| self.0[alias] != Owner::Service);
        let names = inner_names(service, network).chain(aliases);
        let scoped = |name: String| {
            let has_peers = spec.mode == EndpointMode::Dnsrr || self.0[&name] == Owner::SharedAlias;
            let lists_peers = has_peers && !is_probed(spec, &name);
            (name, if lists_peers { ScopedName::OwnFirst } else { ScopedName::Own })
        };
        names.filter(|name| !spec.links.contains_key(name)).map(scoped).collect()
    }
}

/// The scopes of one network, while they are built.
struct Scopes<'a> {
    inputs: &'a Inputs,
    zones: &'a Zones,
    network: NetworkId,
    /// The services whose short name another project holds on this network.
    namesakes: Vec<&'a service::Service>,
    all: BTreeMap<String, Scope>,
}

impl Scopes<'_> {
    fn add_service(&mut self, service: &service::Service, entry: &Service, owners: &Owners) {
        let state = &self.inputs.state;
        let local = entry.backends.values().filter(|backend| backend.local);
        let backends: Vec<_> =
            local.filter_map(|backend| state.endpoints.get(&backend.endpoint?.0)).collect();
        if !backends.is_empty() {
            let own = owners.own_names(service, self.network);
            backends.iter().for_each(|backend| self.extend(service, backend, &own));
        }
        let links = self.links(service);
        if !links.is_empty() {
            let one_offs = state.one_offs(service, self.network);
            backends.into_iter().chain(one_offs).for_each(|one| self.extend(service, one, &links));
        }
    }

    /// The links of a service that apply on this host.
    fn links(&self, service: &service::Service) -> Vec<(String, ScopedName)> {
        let Inputs { state, local, .. } = self.inputs;
        let body = &service.body;
        let may_use =
            |alias: &str| service.may_check(local.id) || state.may_name(body.requested_by, alias);
        // Prefer the service in the same project, because on a shared network the short name may
        // belong to another project's service.
        let in_project = |target: &str| {
            let name = format!("{}_{target}", body.spec.project.as_ref()?);
            let zone = |network: &NetworkId| self.zones.networks.get(&network.to_string());
            let mut zones = body.networks.keys().filter_map(zone);
            zones.any(|zone| zone.names.contains_key(&name)).then_some(name)
        };
        let link = |(alias, target): (&String, &String)| {
            (alias.clone(), ScopedName::Link(in_project(target).unwrap_or_else(|| target.clone())))
        };
        // A shared name must not send a project's connections to another project's service.
        let is_sibling = |other: &&&service::Service| {
            other.id != service.id && other.body.spec.project == body.spec.project
        };
        let siblings =
            self.namesakes.iter().filter(is_sibling).map(|sibling| &sibling.body.spec.name);
        let links = siblings.map(|name| (name, name)).chain(&body.spec.links);
        links.filter(|(alias, _)| may_use(alias)).map(link).collect()
    }

    /// Adds names of `service` to the scope of an endpoint's sandbox, if that is local.
    ///
    /// A worker's service can select any endpoint, so its names are restricted on other nodes. Its
    /// links may not shadow a name on any of the sandbox's networks. Its own names may not shadow a
    /// name on a network that comes earlier in the sandbox's lookup order.
    fn extend(
        &mut self,
        service: &service::Service,
        endpoint: &Endpoint,
        names: &[(String, ScopedName)],
    ) {
        let local = &self.inputs.local;
        let zones = self.zones;
        let here = self.network.to_string();
        let Some(place) = local.place(endpoint) else { return };
        let Some(view) = zones.sandboxes.get(&place.sandbox) else { return };
        let shadows = |(name, scoped): &(String, ScopedName)| {
            let is_link = matches!(scoped, ScopedName::Link(_));
            let keys = view.networks.iter().take_while(|key| is_link || **key != here);
            keys.filter_map(|key| zones.networks.get(key)).any(|zone| zone.names.contains_key(name))
        };
        let names = names.iter().filter(|name| service.may_check(local.id) || !shadows(name));
        let scope = self.all.entry(place.sandbox.clone()).or_insert_with(|| Scope {
            addresses: dns_addresses(&self.inputs.state, self.network, endpoint.body.addresses()),
            names: BTreeMap::new(),
        });
        scope.names.extend(names.cloned());
    }
}

/// The names of a service in its own containers. They include a name that it shares with another
/// project's service.
fn inner_names(service: &service::Service, network: NetworkId) -> impl Iterator<Item = String> {
    let shared = service.shares_name_on.contains(&network).then(|| service.body.spec.name.clone());
    names_of(service, network).into_iter().chain(shared)
}

fn aliases(service: &service::Service, network: NetworkId) -> impl Iterator<Item = String> {
    let on = service.body.networks.get(&network).into_iter();
    on.flat_map(|on| &on.aliases).map(|alias| alias.to_lowercase())
}

/// Whether the service's health check command contains `name` as a host name, alone or with a
/// domain.
fn is_probed(spec: &ServiceSpec, name: &str) -> bool {
    let HealthGate::Check(check) = &spec.health else { return false };
    let Probe::Exec { command } = &check.probe else { return false };
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c);
    command.iter().flat_map(|argument| argument.split(is_separator)).any(|word| {
        word.split_at_checked(name.len()).is_some_and(|(host, rest)| {
            host.eq_ignore_ascii_case(name) && (rest.is_empty() || rest.starts_with('.'))
        })
    })
}
