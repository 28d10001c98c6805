//! Lists the ports that a node publishes, with their owners and networks. All other code asks this
//! module.

use std::net::IpAddr;

use gossip::service::{ClaimStatus, PortOnNode, Protocol, PublishedPort, Service};
use gossip::{ClusterState, Endpoint, EndpointId, Network, NodeId, ServiceId, Tag};

pub use loadbalancer::links::CHAIN as INTERFACE_CHAIN;

/// The label that lists the networks of a moving service's version that gets traffic, by name or ID
/// and separated by commas.
pub(crate) const ACTIVE_LABEL: &str = "overlayd.networks.active";
/// The label that lists the networks of the other version.
pub(crate) const STANDBY_LABEL: &str = "overlayd.networks.standby";

/// Those of a service's networks that one of the two labels lists.
pub(crate) fn listed<'a>(
    state: &'a ClusterState,
    service: &Service,
    label: &str,
) -> Vec<&'a Network> {
    let Some(list) = service.body.spec.labels.get(label) else { return Vec::new() };
    let is_listed = |network: &&Network| {
        let id = network.id.to_string();
        list.split(',').any(|key| key == id || key.eq_ignore_ascii_case(&network.settings.name))
    };
    let networks = service.body.networks.keys().filter_map(|id| state.networks.get(id));
    networks.filter(is_listed).collect()
}

/// The network through which a service publishes its ports: its oldest overlay network that is not
/// being removed. A service that is moving to other networks prefers its active ones.
pub fn mesh_network<'a>(state: &'a ClusterState, service: &Service) -> Option<&'a Network> {
    let all = service.body.networks.keys().filter_map(|id| state.networks.get(id));
    oldest_overlay(listed(state, service, ACTIVE_LABEL)).or_else(|| oldest_overlay(all))
}

/// The network that a moving service's ports are about to use, or have just left.
pub(crate) fn standby_network<'a>(
    state: &'a ClusterState,
    service: &Service,
) -> Option<&'a Network> {
    oldest_overlay(listed(state, service, STANDBY_LABEL))
}

fn oldest_overlay<'a>(networks: impl IntoIterator<Item = &'a Network>) -> Option<&'a Network> {
    let usable = networks.into_iter().filter(|n| !n.removing && !n.body.is_physical());
    usable.min_by_key(|n| (n.claimed, n.id))
}

/// The owner of a published port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Publisher {
    /// The backends of a service.
    Service(ServiceId),
    /// An endpoint that publishes the port itself.
    Endpoint(EndpointId),
}

/// A port that a node publishes.
#[derive(Clone, Copy, Debug)]
pub struct NodePort<'a> {
    /// The service or endpoint that the port forwards to.
    pub publisher: Publisher,
    /// The port numbers and the host address or interface.
    pub port: &'a PublishedPort,
    /// The network that its connections go through.
    pub network: &'a Network,
}

impl<'a> NodePort<'a> {
    /// The publisher's networks. Their containers on the publishing host may use the port whatever
    /// its interface.
    pub fn own_networks(&self, state: &'a ClusterState) -> impl Iterator<Item = &'a Network> {
        let ids = match self.publisher {
            Publisher::Service(id) => state.services.get(&id).map(|service| &service.body.networks),
            Publisher::Endpoint(_) => None,
        };
        let others = ids.into_iter().flat_map(|ids| ids.keys());
        others.filter_map(|id| state.networks.get(id)).chain([self.network])
    }
}

/// The address or interface of a port that is published on loopback only.
pub fn loopback(port: &PublishedPort) -> Option<String> {
    let address = port.host_ip.filter(IpAddr::is_loopback).map(|ip| ip.to_string());
    address.or_else(|| port.interface.clone().filter(|name| name == "lo"))
}

/// The ports that `node` publishes for services and for the endpoints that `is_own` accepts; empty
/// if it is not a member. Endpoint ports come first: each was free when it was assigned, while a
/// conflicting service may have appeared after a partition healed.
///
/// If a service on the endpoint's network publishes the same port mapping on this node, the port
/// belongs to the service. One Compose file can make both the container engine and the cluster
/// publish the same port.
pub fn published_on<'a>(
    state: &'a ClusterState,
    node: NodeId,
    is_own: impl Fn(&EndpointId) -> bool,
) -> Vec<NodePort<'a>> {
    if !state.nodes.contains_key(&node) {
        return Vec::new();
    }
    let mut services = state.published_on(node);
    services.retain(|on| on.conflict.is_none() && is_carried(on.port.protocol));
    let is_services = |endpoint: &Endpoint, port: &PublishedPort| {
        let reaches = |on: &PortOnNode<'_>| {
            on.service.body.networks.contains_key(&endpoint.body.network) && on.port.covers(port)
        };
        services.iter().any(reaches)
    };
    let mut ports = Vec::new();
    let own = state.endpoints.with(Tag::Publishing(node)).filter(|e| is_own(&e.body.id));
    for endpoint in own {
        let Some(network) = state.networks.get(&endpoint.body.network) else { continue };
        let publisher = Publisher::Endpoint(endpoint.body.id);
        let own = endpoint.body.ports.iter().filter(|port| !is_services(endpoint, port));
        ports.extend(own.map(|port| NodePort { publisher, port, network }));
    }
    ports.extend(services.iter().filter_map(|on| {
        let publisher = Publisher::Service(on.service.id);
        let network = mesh_network(state, on.service)?;
        Some(NodePort { publisher, port: on.port, network })
    }));
    ports
}

/// The ports that the routing mesh forwards for a service, with their claims. Ports that another
/// service holds are omitted.
pub fn held(service: &Service) -> impl Iterator<Item = (&PublishedPort, &ClaimStatus)> {
    let ports = service.body.spec.ports.iter().zip(&service.ports);
    ports.filter(|(port, at)| at.conflict.is_none() && is_carried(port.protocol))
}

/// Whether the routing mesh supports this protocol.
pub(crate) fn is_carried(protocol: Protocol) -> bool {
    matches!(protocol, Protocol::Tcp | Protocol::Udp)
}
