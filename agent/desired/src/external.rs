//! Decides the health of external backends for each network. It uses the probes of the node that
//! forwards the network's traffic to those backends.
//!
//! No other host can probe that path. A host's only address on the network is the anycast gateway,
//! so the replies to its probes would stay on the forwarding node.

use std::net::{IpAddr, SocketAddr};

use gossip::service::{External, HealthGate, Service};
use gossip::{ClusterState, Network, NetworkId, NodeId, ProbeFailure};

use crate::addresses::families;
use crate::{Unreachable, egress, placement};

/// How a network's traffic reaches an external address.
enum Path<'a> {
    /// Through each endpoint's own host.
    Direct,
    /// Through an egress host.
    Egress,
    /// Through the named gateway endpoint. The second field is its node, if the endpoint exists.
    Routed(&'a str, Option<NodeId>),
}

fn path<'a>(state: &ClusterState, network: &'a Network, address: IpAddr) -> Path<'a> {
    if !families(network).any(|(_, subnet)| subnet.addr().is_ipv4() == address.is_ipv4()) {
        return Path::Direct;
    }
    let routes = network.settings.routes.iter().filter(|(range, _)| range.contains(&address));
    match routes.max_by_key(|(range, _)| range.prefix_len()) {
        Some((_, name)) => {
            let gateway = placement::route_gateway(state, network, name, |_| true);
            Path::Routed(name, gateway.map(|endpoint| endpoint.node))
        }
        None if network.settings.egress.is_empty() => Path::Direct,
        None => Path::Egress,
    }
}

/// Whether `node` probes an address for the whole network. Every egress host does, so that its
/// results are ready at a failover.
pub fn is_prober(state: &ClusterState, network: &Network, address: IpAddr, node: NodeId) -> bool {
    match path(state, network, address) {
        Path::Direct => false,
        Path::Egress => network.settings.egress.contains(&node),
        Path::Routed(_, gateway) => gateway == Some(node),
    }
}

/// The health of an address as the forwarding node reports it. `None` if this host's own probe
/// decides: the path is direct, or that node has no report.
pub fn reported(
    state: &ClusterState,
    unreachable: &Unreachable,
    network: NetworkId,
    address: SocketAddr,
) -> Option<Result<(), String>> {
    let network = state.networks.get(&network)?;
    let id = match path(state, network, address.ip()) {
        Path::Direct => return None,
        Path::Egress => {
            egress::selected(state, unreachable, network, egress::family(address.ip()))?.0
        }
        Path::Routed(_, Some(node)) => node,
        Path::Routed(name, None) => {
            return Some(Err(format!("its route uses endpoint {name}, which does not exist")));
        }
    };
    let name = || state.node_name(id);
    let Some(node) = state.nodes.get(&id).filter(|_| !unreachable.has_node(id, network.id)) else {
        return Some(Err(format!("its traffic passes through {}, which is unreachable", name())));
    };
    let failure = match node.reports.failed_probes.0.get(&(network.id, address)) {
        None => return Some(Ok(())),
        Some(ProbeFailure::Refused) => "connection refused",
        Some(ProbeFailure::TimedOut) => "connection timed out",
        Some(ProbeFailure::Unreachable) => "no route",
    };
    Some(Err(format!("{failure} (probed through {})", name())))
}

/// The addresses of a service's external backends, each with the reason if it is unhealthy for
/// clients on `network`.
pub fn backends<'a>(
    state: &'a ClusterState,
    unreachable: &'a Unreachable,
    service: &'a Service,
    network: NetworkId,
) -> impl Iterator<Item = (&'a External, IpAddr, Option<String>)> {
    let is_checked = service.body.spec.health != HealthGate::Disabled;
    unreachable.outside(service).map(move |(external, address, own_failure)| {
        let failure = match reported(state, unreachable, network, (address, external.port).into()) {
            Some(health) => health.err(),
            None => own_failure.map(str::to_owned),
        };
        (external, address, failure.filter(|_| is_checked))
    })
}
