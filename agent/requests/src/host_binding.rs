//! Finds the default host address for published ports that specify none. Docker's network option
//! `host_binding_ipv4` sets this default.

use std::net::IpAddr;

use api::compose::{gateway_order, host_binding};
use api::types::{ApplyRequest, PortRequest, Published, ServiceRequest};
use gossip::service::PublishedPort;
use gossip::{ClusterState, Network};

/// The default host address of a service's ports. It comes from the network that Docker chooses as
/// the gateway of the service's containers.
pub(crate) fn of_service(
    state: &ClusterState,
    request: &ApplyRequest,
    service: &ServiceRequest,
) -> Option<IpAddr> {
    let overlay = |name: &String| match request.networks.iter().find(|n| n.name == *name) {
        Some(network) => (!network.is_physical())
            .then(|| (gateway_order(network.internal, &network.name), &network.labels)),
        None => state.find_network(name).filter(|n| !n.body.is_physical()).map(|network| {
            (gateway_order(network.body.internal, &network.settings.name), &network.settings.labels)
        }),
    };
    let (_, labels) = service.networks.keys().filter_map(overlay).min()?;
    host_binding(labels)
}

/// Gives the default address to the ports that an endpoint on `network` publishes itself.
///
/// A container may publish its service's port through any of the service's networks, and Docker
/// moves ports between those networks while the container starts. Such a port therefore gets the
/// host address of the service's port. If the network has its own default, a worker's service can
/// override it only with a loopback address.
pub fn bind(state: &ClusterState, network: &Network, ports: &mut [PortRequest]) {
    let mut ports = ports.iter_mut().filter(|port| port.host_ip.is_none()).peekable();
    if ports.peek().is_none() {
        return;
    }
    let own = host_binding(&network.settings.labels);
    let mut bound: Vec<&PublishedPort> = Vec::new();
    for service in state.services_on(network.id) {
        let networks = service.body.networks.keys().filter_map(|id| state.networks.get(id));
        let defaults: Vec<_> = networks.filter_map(|n| host_binding(&n.settings.labels)).collect();
        let may_set = |ip: IpAddr| service.by_manager || own.is_none() || ip.is_loopback();
        let is_bound = |port: &&PublishedPort| {
            port.host_ip.is_some_and(|ip| defaults.contains(&ip) && may_set(ip))
        };
        bound.extend(service.body.spec.ports.iter().filter(is_bound));
    }
    for port in ports {
        let of_service = bound.iter().find(|theirs| is_same_mapping(theirs, port));
        port.host_ip = of_service.map_or(own, |p| p.host_ip);
    }
}

fn is_same_mapping(theirs: &PublishedPort, port: &PortRequest) -> bool {
    let offset = port.target.checked_sub(theirs.target).filter(|offset| *offset < theirs.count);
    let Some(offset) = offset.filter(|_| port.protocol == theirs.protocol) else { return false };
    match port.published {
        Published::Fixed(first) => theirs.published.checked_add(offset) == Some(first),
        Published::Dynamic | Published::OneOf(..) => true,
    }
}

#[cfg(test)]
mod tests {
    use api::compose::HOST_BINDING;
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn an_endpoints_ports_follow_its_network_or_its_service() {
        let mut cluster = Cluster::new(1);
        let [private, open] = [("private", "10.0.0.0/24"), ("open", "10.0.1.0/24")]
            .map(|(name, subnet)| cluster.network(0, name, subnet));
        let settings = &mut cluster.state.networks.get_mut(&private).expect("exists").settings;
        settings.labels.insert(HOST_BINDING.into(), "127.0.0.1".into());
        let (loopback, other) = ("127.0.0.1".parse().ok(), "192.0.2.1".parse().ok());
        let web = cluster.service(0, open, "web", "10.0.1.100");
        let body = &mut cluster.state.services.get_mut(&web).expect("exists").body;
        body.spec.ports = vec![PublishedPort { host_ip: loopback, ..PublishedPort::new(8080, 80) }];
        body.networks.insert(private, body.networks[&open].clone());

        let address = |network, published, target, host_ip| {
            let mut ports = [PortRequest { published, host_ip, ..PortRequest::to(target) }];
            bind(&cluster.state, &cluster.state.networks[&network], &mut ports);
            ports[0].host_ip
        };
        assert_eq!(address(private, Published::Fixed(9000), 90, None), loopback);
        assert_eq!(address(private, Published::Fixed(9000), 90, other), other);
        assert_eq!(address(open, Published::Fixed(8080), 80, None), loopback);
        assert_eq!(address(open, Published::Dynamic, 80, None), loopback);
        assert_eq!(address(open, Published::Fixed(8081), 80, None), None);
        assert_eq!(address(open, Published::Dynamic, 81, None), None);

        let settings = &mut cluster.state.networks.get_mut(&open).expect("exists").settings;
        settings.labels.insert(HOST_BINDING.into(), "192.0.2.1".into());
        let workers = cluster.state.services.get_mut(&web).expect("exists");
        (workers.by_manager, workers.body.spec.ports[0].host_ip) = (false, other);
        let mut ports = [PortRequest::to(80)];
        bind(&cluster.state, &cluster.state.networks[&private], &mut ports);
        assert_eq!(ports[0].host_ip, loopback);
    }
}
