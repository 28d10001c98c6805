//! Resolves published ports to addresses: the ports that this host binds, and the node addresses at
//! which local sandboxes reach ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api::types::RESERVED_BY;
use gossip::service::{PublishMode, PublishedPort, Service};
use gossip::{ClusterState, EndpointId, Network, NetworkId, NodeId, ServiceId};
use ipnet::IpNet;
use keeper_types::HostPort;

use super::Peers;
use crate::local::{Interfaces, LocalNode};
use crate::ports::{NodePort, Publisher, held, is_carried, mesh_network};

/// The ports that this host publishes.
#[derive(Debug, Default)]
pub(super) struct LocalPorts {
    /// The host ports to bind, with their publishers.
    pub(super) ports: BTreeMap<HostPort, Publisher>,
    by_publisher: BTreeMap<Publisher, (NetworkId, Vec<loadbalancer::PortMapping>)>,
}

impl LocalPorts {
    pub(super) fn new(ports: &[NodePort<'_>], local: &LocalNode) -> Self {
        let mut published = Self::default();
        for NodePort { publisher, port, network } in
            ports.iter().filter(|on| is_carried(on.port.protocol))
        {
            published.add(*publisher, port, network, local);
        }
        published
    }

    /// The ports that this host forwards into a network for one publisher.
    pub(super) fn mappings_for(
        &self,
        publisher: Publisher,
        network: NetworkId,
    ) -> &[loadbalancer::PortMapping] {
        let own = self.by_publisher.get(&publisher).filter(|(through, _)| *through == network);
        own.map_or(&[], |(_, ports)| ports)
    }

    /// The ports that container engines hold themselves.
    pub(super) fn reserved(&self, state: &ClusterState) -> BTreeSet<HostPort> {
        let is_reserved = |publisher: &Publisher| match publisher {
            Publisher::Endpoint(id) => state
                .endpoints
                .get(id)
                .is_some_and(|endpoint| endpoint.body.labels.contains_key(RESERVED_BY)),
            Publisher::Service(_) => false,
        };
        let reserved = self.ports.iter().filter(|(_, publisher)| is_reserved(publisher));
        reserved.map(|(port, _)| *port).collect()
    }

    /// The endpoints that publish ports themselves, each with its network.
    pub(super) fn endpoints(
        &self,
    ) -> impl Iterator<Item = (EndpointId, NetworkId, &[loadbalancer::PortMapping])> {
        self.by_publisher.iter().filter_map(|(publisher, (network, ports))| match publisher {
            Publisher::Endpoint(id) => Some((*id, *network, ports.as_slice())),
            Publisher::Service(_) => None,
        })
    }

    fn add(
        &mut self,
        publisher: Publisher,
        port: &PublishedPort,
        network: &Network,
        local: &LocalNode,
    ) {
        let (_, ports) = self.by_publisher.entry(publisher).or_insert((network.id, Vec::new()));
        for address in addresses(port, families(network), &local.interfaces) {
            for (number, target) in pairs(port) {
                let at = HostPort { protocol: port.protocol, port: number, address };
                let holder = *self.ports.entry(at).or_insert(publisher);
                ports.push(loadbalancer::PortMapping {
                    port: number,
                    target,
                    host_ip: address,
                    held: holder == publisher && local.persisted.held.contains(&at),
                    ..published(port)
                });
            }
        }
    }
}

/// The ports that this host holds, each with the uplink addresses that it forwards to.
pub fn forwarded_ports(
    state: &ClusterState,
    ports: &[NodePort<'_>],
    local: &LocalNode,
) -> BTreeMap<HostPort, BTreeSet<IpAddr>> {
    let published = LocalPorts::new(ports, local);
    let way = |port: &HostPort| {
        let (network, _) = published.by_publisher.get(published.ports.get(port)?)?;
        let network = state.networks.get(network)?;
        let slot = local.persisted.uplinks.get(&network.body.vni)?;
        let uplink = super::uplink(state, network, local, *slot);
        Some(uplink.inner.iter().map(IpNet::addr).collect())
    };
    local.persisted.held.iter().map(|port| (*port, way(port).unwrap_or_default())).collect()
}

/// The host ports to bind for `port`, in the address families of `network`, or in both without one.
/// Empty if the port's address or interface is not in `interfaces`.
pub fn host_ports(
    port: &PublishedPort,
    network: Option<&Network>,
    interfaces: &Interfaces,
) -> Vec<HostPort> {
    let at = |address| {
        port.ports().map(move |number| HostPort { protocol: port.protocol, port: number, address })
    };
    let families = network.map_or((true, true), families);
    addresses(port, families, interfaces).into_iter().flat_map(at).collect()
}

/// Whether a network has an IPv4 subnet, and whether it has an IPv6 subnet.
fn families(network: &Network) -> (bool, bool) {
    (network.body.subnet4.is_some(), network.body.subnet6.is_some())
}

/// The host addresses that a port is published on, in the form that [`HostPort`] uses. `families`
/// enables IPv4 and IPv6. Empty if the port's address or interface does not exist.
fn addresses(
    port: &PublishedPort,
    families: (bool, bool),
    interfaces: &Interfaces,
) -> Vec<Option<IpAddr>> {
    let carried = |ip: &IpAddr| if ip.is_ipv4() { families.0 } else { families.1 };
    let here = |ip: &IpAddr| {
        matches!(ip, IpAddr::V4(v4) if v4.is_loopback())
            || interfaces.values().any(|addresses| addresses.contains(ip))
    };
    match (&port.interface, port.host_ip) {
        (None, None) => match families {
            (true, true) => vec![None],
            (v4, v6) => {
                let any4 = v4.then_some(Some(Ipv4Addr::UNSPECIFIED.into()));
                any4.into_iter().chain(v6.then_some(Some(Ipv6Addr::UNSPECIFIED.into()))).collect()
            }
        },
        (None, Some(ip)) => {
            let ip = Some(ip).filter(|ip| carried(ip) && (ip.is_unspecified() || here(ip)));
            ip.map(Some).into_iter().collect()
        }
        (Some(interface), only) => {
            let on = |ip: &&IpAddr| carried(ip) && only.is_none_or(|only| is_on(only, **ip));
            let addresses = interfaces.get(interface).into_iter().flatten();
            addresses.filter(on).copied().map(Some).collect()
        }
    }
}

/// The ports that local sandboxes reach without leaving their network: those published on nodes
/// whose addresses this host knows. Other connections go through this host to the addressed node.
pub(super) struct ClusterPorts<'a> {
    state: &'a ClusterState,
    nodes: BTreeMap<NodeId, BTreeSet<IpAddr>>,
}

impl<'a> ClusterPorts<'a> {
    /// Uses the verified addresses of peers, and this host's own.
    pub(super) fn new(state: &'a ClusterState, peers: &Peers, local: &LocalNode) -> Self {
        let proved = peers.iter().map(|(node, at)| (*node, at.iter().copied().collect()));
        let mut nodes: BTreeMap<_, _> =
            proved.filter(|(node, _)| state.nodes.contains_key(node)).collect();
        let own = local.interfaces.values().flatten().copied().chain([local.underlay]);
        nodes.insert(local.id, own.filter(|address| !address.is_loopback()).collect());
        Self { state, nodes }
    }

    /// The node addresses, each with that node's backends of services that have host-mode ports.
    pub(super) fn nodes(&self) -> Vec<loadbalancer::Node> {
        let mut backends: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
        let by_backend =
            |service: &&Service| held(service).any(|(port, _)| port.mode == PublishMode::Host);
        for service in self.state.services.values().filter(by_backend) {
            for backend in self.state.backends_of(service) {
                let id = backend.endpoint.body.id.to_string();
                backends.entry(backend.endpoint.node).or_default().insert(id);
            }
        }
        let on = |(node, addresses): (&NodeId, &BTreeSet<IpAddr>)| {
            let backends = backends.get(node).cloned().unwrap_or_default();
            let node = |address| loadbalancer::Node { address, backends: backends.clone() };
            addresses.iter().copied().map(node).collect::<Vec<_>>()
        };
        self.nodes.iter().flat_map(on).collect()
    }

    /// The ports by network, in order of claim.
    pub(super) fn ports(&self) -> BTreeMap<NetworkId, Vec<(ServiceId, loadbalancer::PortMapping)>> {
        let mut claimed: Vec<_> = self
            .state
            .services
            .values()
            .flat_map(|service| held(service).map(move |held| (service, held)))
            .collect();
        claimed.sort_by_key(|(service, (_, claimed))| (claimed.at, service.id));
        let mut taken = BTreeSet::new();
        let mut ports: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (service, (port, _)) in claimed {
            let network = mesh_network(self.state, service);
            let Some(network) = network else { continue };
            for host_ip in self.addresses(service, port) {
                for (number, target) in pairs(port) {
                    // Two services may publish the same port in host mode. The earlier claim wins
                    // on a node that runs both.
                    if taken.insert((host_ip, port.protocol, number)) {
                        let here = published(port);
                        let at =
                            loadbalancer::PortMapping { port: number, target, host_ip, ..here };
                        ports.entry(network.id).or_default().push((service.id, at));
                    }
                }
            }
        }
        ports
    }

    /// The node addresses that a port is published on; `None` means all of them.
    fn addresses(&self, service: &Service, port: &PublishedPort) -> Vec<Option<IpAddr>> {
        if port.interface.is_some() {
            // The addresses of other nodes' interfaces are unknown here.
            return Vec::new();
        }
        let everywhere = port.mode == PublishMode::Ingress && port.nodes.is_empty();
        if everywhere && port.host_ip.is_none_or(|ip| ip.is_unspecified()) {
            return vec![port.host_ip];
        }
        let with_backends: BTreeSet<NodeId> = match port.mode {
            PublishMode::Ingress => BTreeSet::new(),
            PublishMode::Host => self
                .state
                .backends_of(service)
                .iter()
                .map(|backend| backend.endpoint.node)
                .collect(),
        };
        let publishes = |node: &NodeId| {
            let allowed = port.nodes.is_empty() || port.nodes.contains(node);
            allowed && (port.mode == PublishMode::Ingress || with_backends.contains(node))
        };
        let nodes = self.nodes.iter().filter(|(node, _)| publishes(node));
        let addresses = nodes.flat_map(|(_, addresses)| addresses).copied();
        addresses.filter(|ip| port.host_ip.is_none_or(|only| is_on(only, *ip))).map(Some).collect()
    }
}

/// Each published port number with its target port.
pub fn pairs(port: &PublishedPort) -> impl Iterator<Item = (u16, u16)> {
    let targets = (port.target..=u16::MAX).take(port.count.into());
    port.ports().zip(targets)
}

/// Whether `ip` matches `only`, the host address of a port.
fn is_on(only: IpAddr, ip: IpAddr) -> bool {
    if only.is_unspecified() { only.is_ipv4() == ip.is_ipv4() } else { only == ip }
}

fn published(port: &PublishedPort) -> loadbalancer::PortMapping {
    loadbalancer::PortMapping {
        protocol: port.protocol,
        port: port.published,
        target: port.target,
        mode: port.mode,
        host_ip: port.host_ip,
        source: port.source_ip,
        held: false,
    }
}
