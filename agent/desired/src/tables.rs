//! Rules of services in the tables of this host, its networks and its sandboxes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use gossip::service::Selection;
use gossip::{ClusterState, NetworkId};
use ipnet::IpNet;
use loadbalancer::{Host, HostNetwork, Inside, Interface, Network, Service};
use overlay::{Elements, Family, LINK_GROUP, NetnsKey, NetworkIntent, Rules, uplink_name};

use super::policy_routing::PolicyRouting;
use super::published::Within;
use super::services::Balanced;
use super::{Peers, Placed, Site, by_sandbox};
use crate::local::LocalNode;

/// Tables by namespace.
pub(super) type Tables = BTreeMap<NetnsKey, overlay::Tables>;

/// The tables of this host's sandboxes. What a network brings is made once for all of them.
pub(super) fn sandboxes(
    state: &ClusterState,
    peers: &Peers,
    selection: &Selection<'_>,
    local: &LocalNode,
    here: &[Placed<'_>],
    balanced: &Balanced,
    routing: &PolicyRouting,
) -> Tables {
    let networks = |of: &[Placed<'_>]| of.iter().map(|(e, _)| e.body.network).collect();
    let on: BTreeSet<_> = networks(here);
    let within = Within::new(state, selection, peers, local);
    let (nodes, ports) = (within.nodes(), within.ports());
    let brings = |network: NetworkId| {
        let services = balanced.get(&network)?;
        let ports = ports.get(&network).into_iter().flatten();
        let inside = Inside {
            services: services.values().collect(),
            ports: ports.filter_map(|(id, at)| Some((services.get(id)?, at.clone()))).collect(),
            nodes: &nodes,
        };
        Some((network, Arc::new(loadbalancer::inside(&inside))))
    };
    let brought: BTreeMap<NetworkId, Arc<Elements>> = on.into_iter().filter_map(brings).collect();
    let tables = |on: &BTreeSet<NetworkId>, interfaces: &[Interface]| {
        let shared: Vec<_> = on.iter().filter_map(|id| brought.get(id).cloned()).collect();
        let is_balanced = !shared.is_empty() || !interfaces.is_empty();
        let balance = || loadbalancer::sandbox(interfaces);
        let own = is_balanced.then(balance).unwrap_or_default();
        let mut rules = Rules { shared, ..own };
        rules.ruleset.chains.insert("names".into(), names());
        Arc::new(BTreeMap::from([(Family::Inet, rules)]))
    };
    let mut alike = BTreeMap::new();
    let table = |(sandbox, its): (&String, _)| {
        let on = networks(its);
        let tables = match routing.of(sandbox) {
            [] => alike.entry(on).or_insert_with_key(|on| tables(on, &[])).clone(),
            interfaces => tables(&on, interfaces),
        };
        (NetnsKey::Sandbox(sandbox.to_owned()), tables)
    };
    by_sandbox(here).map(table).collect()
}

/// What carries published ports: the tables of networks through which some node publishes one, and this host's, if it publishes any itself.
pub(super) fn mesh(
    state: &ClusterState,
    local: &LocalNode,
    sites: &[Site<'_>],
    networks: &BTreeMap<u32, NetworkIntent>,
    balanced: &Balanced,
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
            (Family::Inet, loadbalancer::network(&network)),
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
