//! Rules of services in the tables of this host, its networks and its sandboxes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use gossip::{ClusterState, NetworkId, ServiceId};
use imbl::OrdMap;
use ipnet::IpNet;
use loadbalancer::{Host, HostNetwork, Interface, Network, Service};
use overlay::{Elements, Family, LINK_GROUP, NetnsKey, NetworkIntent, Rules, uplink_name};
use words::Diff;

use super::published::Within;
use super::services::Balanced;
use super::{Inputs, Site};
use crate::local::LocalNode;

/// Tables by namespace.
pub(super) type Tables = OrdMap<NetnsKey, overlay::Tables>;

/// What the table of a sandbox follows from, beside services.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Attached {
    pub(super) networks: BTreeSet<NetworkId>,
    /// If answers need help there.
    pub(super) interfaces: Vec<Interface>,
}

/// The tables of this host's sandboxes, and what they were made of.
#[derive(Debug, Default)]
pub(super) struct Sandboxes {
    brought: Brought,
    attached: OrdMap<String, Attached>,
    tables: Tables,
    /// Sandboxes on the same networks have the very same.
    alike: BTreeMap<BTreeSet<NetworkId>, overlay::Tables>,
}

/// What each network brings, which is made once for all its sandboxes.
type Brought = BTreeMap<NetworkId, Vec<Arc<Elements>>>;

/// The elements of each service's virtual addresses, and what they were made of: to deal all slots anew takes longer than all else that a change does.
#[derive(Debug, Default)]
pub(super) struct Vips(BTreeMap<NetworkId, BTreeMap<ServiceId, (Service, Arc<Elements>)>>);

impl Vips {
    /// Deals anew for the services that have changed.
    pub(super) fn follow(&mut self, balanced: &Balanced) {
        let mut before = mem::take(&mut self.0);
        for (network, services) in balanced {
            let mut before = before.remove(network).unwrap_or_default();
            let now = services.iter().map(|(id, service)| {
                let deal = || (service.clone(), Arc::new(loadbalancer::virtual_addresses(service)));
                (*id, before.remove(id).filter(|(was, _)| was == service).unwrap_or_else(deal))
            });
            self.0.insert(*network, now.collect());
        }
    }

    fn on(&self, network: NetworkId) -> Vec<Arc<Elements>> {
        let services = self.0.get(&network).into_iter().flat_map(BTreeMap::values);
        services.map(|(_, elements)| elements.clone()).collect()
    }
}

impl Sandboxes {
    /// The tables as they are now.
    pub(super) fn tables(
        &mut self,
        inputs: &Inputs,
        sites: &[Site<'_>],
        attached: &OrdMap<String, Attached>,
        balanced: &Balanced,
        vips: &Vips,
    ) -> Tables {
        let brought = brought(inputs, sites, balanced, vips);
        let changed: BTreeSet<_> = self.brought.changed(&brought).map(|(id, _)| *id).collect();
        let before = mem::replace(&mut self.attached, attached.clone());
        let mut due: Vec<_> =
            before.changed(attached).map(|(name, [_, now])| (name, now)).collect();
        if !changed.is_empty() {
            self.brought.retain(|id, _| !changed.contains(id));
            self.brought.extend(brought.into_iter().filter(|(id, _)| changed.contains(id)));
            let on_those = attached.iter().filter(|(_, to)| !to.networks.is_disjoint(&changed));
            due.extend(on_those.map(|(name, to)| (name, Some(to))));
        }
        self.alike.retain(|on, tables| on.is_disjoint(&changed) && Arc::strong_count(tables) > 1);
        for (sandbox, to) in due {
            let ns = NetnsKey::Sandbox(sandbox.clone());
            let Some(to) = to else {
                self.tables.remove(&ns);
                continue;
            };
            let make = || of_sandbox(to, &self.brought);
            let tables = match to.interfaces.is_empty() {
                true => self.alike.entry(to.networks.clone()).or_insert_with(make).clone(),
                false => make(),
            };
            self.tables.insert(ns, tables);
        }
        self.tables.clone()
    }
}

fn brought(inputs: &Inputs, sites: &[Site<'_>], balanced: &Balanced, vips: &Vips) -> Brought {
    let within = Within::new(&inputs.state, &inputs.peers, &inputs.local);
    let (nodes, ports) = (within.nodes(), within.ports());
    let brings = |network: NetworkId| {
        let services = balanced.get(&network)?;
        let ports = ports.get(&network).into_iter().flatten();
        let ports: Vec<_> =
            ports.filter_map(|(id, at)| Some((services.get(id)?, at.clone()))).collect();
        let mut parts = vips.on(network);
        parts.push(Arc::new(loadbalancer::published_ports(&ports, &nodes)));
        Some((network, parts))
    };
    sites
        .iter()
        .filter(|site| site.need.endpoint)
        .filter_map(|site| brings(site.network.id))
        .collect()
}

fn of_sandbox(to: &Attached, brought: &Brought) -> overlay::Tables {
    let shared: Vec<_> =
        to.networks.iter().filter_map(|id| brought.get(id)).flatten().cloned().collect();
    let is_balanced = !shared.is_empty() || !to.interfaces.is_empty();
    let balance = || loadbalancer::sandbox(&to.interfaces);
    let mut rules = Rules { shared, ..is_balanced.then(balance).unwrap_or_default() };
    rules.ruleset.chains.insert("names".into(), names());
    Arc::new(BTreeMap::from([(Family::Inet, rules)]))
}

/// What carries published ports: the tables of networks through which some node publishes one, and this host's, if it publishes any itself.
pub(super) fn mesh(
    state: &ClusterState,
    local: &LocalNode,
    sites: &[Site<'_>],
    networks: &BTreeMap<u32, NetworkIntent>,
    balanced: &Balanced,
    vips: &Vips,
    own: &BTreeMap<NetworkId, Vec<Service>>,
) -> Tables {
    let mut tables = Tables::new();
    let mut published = Vec::new();
    for site in sites.iter().filter(|site| site.meshed) {
        let vni = site.network.body.vni;
        let Some(intent) = networks.get(&vni) else { continue };
        let services = balanced.get(&site.network.id).into_iter().flat_map(BTreeMap::values);
        let own = own.get(&site.network.id).into_iter().flatten();
        let services: Vec<&Service> = services.chain(own).collect();
        let publishing = services.iter().copied().filter(|service| !service.ports.is_empty());
        let network = Network {
            services: services.clone(),
            router: intent.router_mac,
            routers: intent.routers.keys().copied().collect(),
            beyond: intent.routes.keys().copied().collect(),
        };
        let both = [
            (
                Family::Inet,
                Rules { shared: vips.on(site.network.id), ..loadbalancer::network(&network) },
            ),
            (Family::Bridge, loadbalancer::bridge(&network)),
        ];
        tables.insert(NetnsKey::Network(vni), Arc::new(both.into()));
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
            networks: published,
        };
        let table = BTreeMap::from([(Family::Inet, loadbalancer::host(&host))]);
        tables.insert(NetnsKey::Host, Arc::new(table));
    }
    tables
}

/// This host's underlay address, then the others of the interface that has it.
fn own_addresses(local: &LocalNode) -> impl Iterator<Item = IpAddr> {
    let link = local.interfaces.values().find(|on_it| on_it.contains(&local.underlay));
    [local.underlay].into_iter().chain(link.into_iter().flatten().copied())
}

/// Leads questions at the name server's address to ours, before an engine's chain at -100 takes them to its own: the first chain that sets up a
/// translation wins. Those that our name server asks the engine's are left to that chain.
fn names() -> overlay::Chain {
    let (at, asker, ours) = (keeper::ADDRESS, keeper::ASKER, keeper::LISTENS);
    let (ip, port) = (at.ip(), at.port());
    let rule = format!(
        "ip saddr != {asker} ip daddr {ip} meta l4proto {{ tcp, udp }} th dport {port} dnat ip to {ours}"
    );
    overlay::Chain::base("type nat hook output priority -110", [rule])
}
