//! Lowers the service table to the nftables rules of the host, network and sandbox namespaces.
//!
//! The results are cached per service and per sandbox, and unchanged parts keep their `Arc`, so
//! that the planner can skip them by pointer comparison.

pub(super) mod sample;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use gossip::{ClusterState, EndpointId, MacAddr, NetworkId, ServiceId};
use imbl::OrdMap;
use ipnet::IpNet;
use keeper_types::{HOST_DNS_ADDRESS, HOST_DNS_LISTEN_ADDRESS};
use loadbalancer::{Host, HostNetwork, Interface, Network};
use overlay::flow_counters::{self, ClientSubnets};
use overlay::{
    Elements, Family, LINK_GROUP, MUTE_EVENTS, NetnsKey, NetworkIntent, RemoteRouter, Rules, Value,
    uplink_name,
};
use types::Diff;

use super::{Inputs, Site};
use crate::local::LocalNode;
use crate::services::{Service, ServiceTable};

/// Tables by namespace.
pub(super) type Tables = OrdMap<NetnsKey, overlay::Tables>;

/// Renders service tables, and caches what the next call can reuse.
#[derive(Debug, Default)]
pub(super) struct Renderer {
    services: LoweredServices,
    sandboxes: SandboxTables,
    meshes: BTreeMap<NetworkId, (MeshInputs, overlay::Tables)>,
}

/// The inputs of a network's mesh tables. The tables grow with the number of routers, so they are
/// reused while these inputs are unchanged.
#[derive(Debug, PartialEq)]
struct MeshInputs {
    router: MacAddr,
    routers: OrdMap<MacAddr, RemoteRouter>,
    tunnel: &'static str,
    /// The prefix of the VTEPs behind the encrypted port, if the network also has a plain one.
    encrypted_vteps: Option<IpNet>,
    beyond: Vec<IpNet>,
    services: Option<BTreeMap<ServiceId, Arc<Service>>>,
    endpoints: Option<BTreeMap<EndpointId, Arc<Service>>>,
}

/// The inputs of a sandbox's table, apart from the services.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SandboxNetworks {
    pub(super) networks: BTreeSet<NetworkId>,
    /// Empty unless replies need policy routing.
    pub(super) interfaces: Vec<Interface>,
}

/// The tables of this host's sandboxes, with the inputs that they were rendered from.
#[derive(Debug, Default)]
struct SandboxTables {
    elements: NetworkElements,
    attached: OrdMap<String, SandboxNetworks>,
    tables: Tables,
    /// Sandboxes on the same networks share one table.
    tables_by_networks: BTreeMap<BTreeSet<NetworkId>, overlay::Tables>,
}

/// The set elements of each network, rendered once for all its sandboxes.
type NetworkElements = BTreeMap<NetworkId, Vec<Arc<Elements>>>;

/// The lowered form of every service. It is cached because assigning all slots again costs more
/// than the rest of a change.
#[derive(Debug, Default)]
struct LoweredServices(BTreeMap<NetworkId, BTreeMap<ServiceId, LoweredService>>);

#[derive(Debug)]
struct LoweredService {
    source: Arc<Service>,
    /// The load balancer's input for the service's published ports.
    balancer: loadbalancer::Service,
    /// The load balancer's input for the VIPs, while they fall back to starting backends.
    fallback: Option<loadbalancer::Service>,
    vips: Arc<Elements>,
}

impl Renderer {
    /// The tables that implement `table` in every namespace.
    pub(super) fn render(
        &mut self,
        table: &ServiceTable,
        inputs: &Inputs,
        sites: &[Site<'_>],
        networks: &BTreeMap<u32, NetworkIntent>,
        attached: &OrdMap<String, SandboxNetworks>,
    ) -> Tables {
        self.services.update(table);
        let elements = network_elements(table, sites, &self.services);
        let mut tables = self.sandboxes.update(inputs, attached, elements);
        tables.extend(mesh(table, inputs, sites, networks, &self.services, &mut self.meshes));
        if inputs.local.dns_listen == Some(HOST_DNS_ADDRESS) {
            let host = Arc::make_mut(tables.entry(NetnsKey::Host).or_default());
            redirect_host_dns(host.entry(Family::Inet).or_default());
        }
        tables
    }
}

fn lower(service: &Service, with_starting: bool) -> loadbalancer::Service {
    let backends = service.backends.iter();
    loadbalancer::Service {
        name: service.key.clone(),
        mode: service.mode.clone(),
        affinity: service.affinity,
        consistent_buckets: service.consistent_buckets,
        local_first: service.local_first,
        backends: backends
            .filter_map(|(key, b)| Some((key.clone(), b.candidate_with(with_starting)?)))
            .collect(),
        ports: service.ports.clone(),
    }
}

impl LoweredService {
    fn new(source: &Arc<Service>, previous: Option<Self>) -> Self {
        let previous = match previous {
            Some(previous) if previous.source == *source => return previous,
            other => other,
        };
        let balancer = lower(source, false);
        let fallback = source.uses_starting().then(|| lower(source, true));
        // Reuse the elements if only the reason for excluding a backend has changed.
        let vips = match previous {
            Some(previous) if previous.balancer == balancer && previous.fallback == fallback => {
                previous.vips
            }
            _ => Arc::new(loadbalancer::virtual_addresses(fallback.as_ref().unwrap_or(&balancer))),
        };
        Self { source: source.clone(), balancer, fallback, vips }
    }
}

impl LoweredServices {
    fn update(&mut self, table: &ServiceTable) {
        let mut previous = mem::take(&mut self.0);
        for (network, services) in &table.services {
            let mut previous = previous.remove(network).unwrap_or_default();
            let lowered =
                services.iter().map(|(id, s)| (*id, LoweredService::new(s, previous.remove(id))));
            self.0.insert(*network, lowered.collect());
        }
    }

    fn on(&self, network: NetworkId) -> impl Iterator<Item = &LoweredService> {
        self.0.get(&network).into_iter().flat_map(BTreeMap::values)
    }

    fn vips(&self, network: NetworkId) -> Vec<Arc<Elements>> {
        self.on(network).map(|service| service.vips.clone()).collect()
    }
}

impl SandboxTables {
    /// Renders the tables of the sandboxes whose inputs changed, and returns all tables.
    fn update(
        &mut self,
        inputs: &Inputs,
        attached: &OrdMap<String, SandboxNetworks>,
        elements: NetworkElements,
    ) -> Tables {
        let changed: BTreeSet<_> = self.elements.changed(&elements).map(|(id, _)| *id).collect();
        let before = mem::replace(&mut self.attached, attached.clone());
        let mut due: Vec<_> =
            before.changed(attached).map(|(name, [_, now])| (name, now)).collect();
        if !changed.is_empty() {
            self.elements.retain(|id, _| !changed.contains(id));
            self.elements.extend(elements.into_iter().filter(|(id, _)| changed.contains(id)));
            let on_those = attached.iter().filter(|(_, to)| !to.networks.is_disjoint(&changed));
            due.extend(on_those.map(|(name, to)| (name, Some(to))));
        }
        self.tables_by_networks
            .retain(|on, tables| on.is_disjoint(&changed) && Arc::strong_count(tables) > 1);
        for (sandbox, to) in due {
            let ns = NetnsKey::Sandbox(sandbox.clone());
            let Some(to) = to else {
                self.tables.remove(&ns);
                continue;
            };
            let make = || of_sandbox(inputs, to, &self.elements);
            let tables = if to.interfaces.is_empty() {
                self.tables_by_networks.entry(to.networks.clone()).or_insert_with(make).clone()
            } else {
                make()
            };
            self.tables.insert(ns, tables);
        }
        self.tables.clone()
    }
}

fn network_elements(
    table: &ServiceTable,
    sites: &[Site<'_>],
    lowered: &LoweredServices,
) -> NetworkElements {
    let of = |network: NetworkId| {
        let services = lowered.0.get(&network)?;
        let ports = table.cluster_ports.get(&network).into_iter().flatten();
        let ports: Vec<_> =
            ports.filter_map(|(id, at)| Some((&services.get(id)?.balancer, at.clone()))).collect();
        let mut parts = lowered.vips(network);
        parts.push(Arc::new(loadbalancer::published_ports(&ports, &table.nodes)));
        Some((network, parts))
    };
    sites.iter().filter(|site| site.need.endpoint).filter_map(|site| of(site.network.id)).collect()
}

fn of_sandbox(
    inputs: &Inputs,
    to: &SandboxNetworks,
    elements: &NetworkElements,
) -> overlay::Tables {
    let shared: Vec<_> =
        to.networks.iter().filter_map(|id| elements.get(id)).flatten().cloned().collect();
    let is_balanced = !shared.is_empty() || !to.interfaces.is_empty();
    let balance = || loadbalancer::sandbox(&to.interfaces);
    let mut rules = Rules { shared, ..is_balanced.then(balance).unwrap_or_default() };
    rules.ruleset.chains.insert("names".into(), dns_redirect_chain());
    loadbalancer::mute_direct_connections(&mut rules);
    if inputs.local.counts_flows {
        count_flows(&mut rules, &client_subnets(&inputs.state, &to.networks));
    }
    Arc::new(BTreeMap::from([(Family::Inet, rules)]))
}

/// Adds the flow counters, and moves the rules of the service counters into the flow counters' base
/// chains. Each additional base chain would cost time for every packet.
fn count_flows(rules: &mut Rules, clients: &ClientSubnets) {
    flow_counters::add(rules, clients);
    let chains = &mut rules.ruleset.chains;
    for (from, to) in loadbalancer::COUNTER_CHAINS.into_iter().zip(flow_counters::BASE_CHAINS) {
        if let (Some(from), Some(to)) = (chains.remove(from), chains.get_mut(to)) {
            to.rules.splice(..0, from.rules);
        }
    }
}

/// The client subnets that flow counters record: physical networks and uplinks. Overlay subnets are
/// ignored, because all their clients are endpoints.
fn client_subnets(state: &ClusterState, networks: &BTreeSet<NetworkId>) -> ClientSubnets {
    let mut clients = ClientSubnets { ignored: Vec::new(), recorded: super::uplinks(state) };
    for body in networks.iter().filter_map(|id| Some(&state.networks.get(id)?.body)) {
        let list = if body.is_physical() { &mut clients.recorded } else { &mut clients.ignored };
        list.extend(body.subnet4.map(IpNet::from).into_iter().chain(body.subnet6.map(IpNet::from)));
    }
    clients
}

/// The routing mesh: a table for each network through which some node publishes a port, and one for
/// the host if it publishes any.
fn mesh(
    table: &ServiceTable,
    Inputs { state, local, .. }: &Inputs,
    sites: &[Site<'_>],
    networks: &BTreeMap<u32, NetworkIntent>,
    lowered: &LoweredServices,
    cache: &mut BTreeMap<NetworkId, (MeshInputs, overlay::Tables)>,
) -> Tables {
    let mut previous = mem::take(cache);
    let lower_all = |of: &BTreeMap<_, Arc<Service>>| of.values().map(|s| lower(s, false)).collect();
    let endpoints: BTreeMap<NetworkId, Vec<_>> =
        table.endpoints.iter().map(|(network, of)| (*network, lower_all(of))).collect();
    let mut tables = Tables::new();
    let mut published = Vec::new();
    for site in sites.iter().filter(|site| site.meshed) {
        let vni = site.network.body.vni;
        let Some(intent) = networks.get(&vni) else { continue };
        let services = lowered.on(site.network.id).map(|service| &service.balancer);
        let own = endpoints.get(&site.network.id).into_iter().flatten();
        let services: Vec<_> = services.chain(own).collect();
        let publishing = services.iter().copied().filter(|service| !service.ports.is_empty());
        let id = site.network.id;
        let inputs = MeshInputs {
            router: intent.router_mac,
            routers: intent.routers.clone(),
            tunnel: intent.tunnel_pattern(),
            encrypted_vteps: intent.second_tunnel.filter(|_| intent.has_both_ports()),
            beyond: intent.routes.keys().copied().collect(),
            services: table.services.get(&id).cloned(),
            endpoints: table.endpoints.get(&id).cloned(),
        };
        let both = match previous.remove(&id) {
            Some((before, both)) if before == inputs => both,
            _ => inputs.render(services.clone(), lowered.vips(id)),
        };
        tables.insert(NetnsKey::Network(vni), both.clone());
        cache.insert(id, (inputs, both));
        if let Some(uplink) = intent.uplink.as_ref().filter(|_| site.need.port) {
            published.push(HostNetwork {
                uplink: uplink_name(vni),
                inner: uplink.inner.iter().map(IpNet::addr).collect(),
                subnets: intent.gateways.iter().map(IpNet::trunc).collect(),
                services: publishing.collect(),
            });
        }
    }
    if !published.is_empty() {
        let host = Host {
            group: LINK_GROUP,
            v4: own_addresses(local)
                .find_map(|a| if let IpAddr::V4(a) = a { Some(a) } else { None }),
            v6: own_addresses(local)
                .find_map(|a| if let IpAddr::V6(a) = a { Some(a) } else { None }),
            uplinks: super::uplinks(state),
            interfaces: main_addresses(local),
            networks: published,
        };
        let table = BTreeMap::from([(Family::Inet, loadbalancer::host(&host))]);
        tables.insert(NetnsKey::Host, Arc::new(table));
    }
    tables
}

/// One address per family of each interface that clients may use: the underlay address, or else the
/// lowest.
fn main_addresses(local: &LocalNode) -> Vec<(String, IpAddr)> {
    let mut main = Vec::new();
    for (name, addresses) in &local.interfaces {
        if name == "lo" || name.starts_with("ov-") || !Value::from(&**name).is_plain() {
            continue;
        }
        for is_ipv4 in [true, false] {
            let of_family = addresses.iter().filter(|address| address.is_ipv4() == is_ipv4);
            let first = of_family.min_by_key(|address| **address != local.underlay);
            main.extend(first.map(|address| (name.clone(), *address)));
        }
    }
    main
}

impl MeshInputs {
    fn render(
        &self,
        services: Vec<&loadbalancer::Service>,
        vips: Vec<Arc<Elements>>,
    ) -> overlay::Tables {
        let routers = self.routers.keys().copied().collect();
        let encrypted_routers = self.encrypted_vteps.map(|vteps| {
            let encrypted = self.routers.iter().filter(|(_, router)| vteps.contains(&router.vtep));
            encrypted.map(|(mac, _)| *mac).collect()
        });
        let network = Network {
            services,
            router: self.router,
            routers,
            tunnel: self.tunnel,
            encrypted_routers,
            beyond: self.beyond.clone(),
        };
        Arc::new(BTreeMap::from([
            (Family::Inet, Rules { shared: vips, ..loadbalancer::network(&network) }),
            (Family::Bridge, loadbalancer::bridge(&network)),
        ]))
    }
}

/// This host's underlay address, followed by the other addresses of the underlay interface.
fn own_addresses(local: &LocalNode) -> impl Iterator<Item = IpAddr> {
    let link = local.interfaces.values().find(|on_it| on_it.contains(&local.underlay));
    [local.underlay].into_iter().chain(link.into_iter().flatten().copied())
}

/// The table of a sandbox that no reconcile pass has programmed yet. All its DNS queries go to
/// overlayd's resolver.
pub fn initial_sandbox_table() -> overlay::Table {
    let mut rules = Rules::default();
    rules.ruleset.chains.insert("names".into(), dns_redirect_chain());
    block_engine_resolver(&mut rules, true);
    overlay::Table { shape: overlay::Shape::Rules(rules.ruleset), elements: rules.elements }
}

/// Adds the rule that blocks Docker's resolver, which can forward any name from the host's namespace.
/// An element turns the rule on, so that identifying a container does not replace its table.
pub(crate) fn block_engine_resolver(rules: &mut Rules, is_blocked: bool) {
    let ours = keeper_types::DNS_LISTEN_ADDRESS;
    let port = format!("meta l4proto {{ tcp, udp }} th dport != {}", ours.port());
    rules.set("blocked_resolver", "type ipv4_addr");
    let rule = format!("ip daddr @blocked_resolver {port} reject");
    rules.chain("block_resolver", Some("type filter hook input priority filter"), [rule]);
    if is_blocked {
        rules.element("blocked_resolver", overlay::element![ours.ip()]);
    }
}

/// Redirects DNS queries to overlayd's resolver. This chain runs before the engine's chain at
/// priority -100, because the first chain that sets up NAT wins. Queries from overlayd's resolver
/// to the engine's resolver are left to the engine's chain.
fn dns_redirect_chain() -> overlay::Chain {
    let at = keeper_types::DNS_ADDRESS;
    let forward_source = keeper_types::DNS_FORWARD_SOURCE;
    let ours = keeper_types::DNS_LISTEN_ADDRESS;
    let ip = at.ip();
    let port = at.port();
    let rule = format!(
        "ip saddr != {forward_source} ip daddr {ip} meta l4proto {{ tcp, udp }} th dport {port} {MUTE_EVENTS} dnat ip to {ours}"
    );
    overlay::Chain::base("type nat hook output priority -110", [rule])
}

/// Redirects the default address of the host's DNS server to its sockets. The redirect runs before
/// the rules for published ports, because those may match port 53 on every local address.
/// overlayd's port rules have priority -101, and the engines' have priority -100.
fn redirect_host_dns(rules: &mut Rules) {
    let ip = HOST_DNS_ADDRESS.ip();
    let port = HOST_DNS_ADDRESS.port();
    let redirect = format!(
        "ip daddr {ip} meta l4proto {{ tcp, udp }} th dport {port} dnat ip to {HOST_DNS_LISTEN_ADDRESS}"
    );
    rules.chain("host_dns", Some("type nat hook output priority -110"), [redirect]);
    // Do not track late replies to queries that were sent before the redirect existed. Their
    // conntrack entries would let the client's next queries bypass the redirect. Replies to
    // redirected queries do not match, because they still have the target's port at this hook.
    let late_reply = format!("ip saddr {ip} udp sport {port} notrack");
    rules.chain("host_dns_untracked", Some("type filter hook output priority raw"), [late_reply]);
}
