//! Judges a container's connection to a port that a node publishes, for `overlayd policy test`.

use std::net::IpAddr;

use desired::local::Places;
use desired::ports::{NodePort, Publisher, loopback, published_on};
use desired::sources::SourceLists;
use gossip::service::Protocol;
use gossip::{ClusterState, Endpoint, NetworkId, NodeId, Tag};

use super::border;
use crate::containers;

/// A verdict that holds whatever the container's `allow_to` says, with its reason.
pub(super) enum PortVerdict {
    Allowed(String),
    Refused(String),
}

/// Returns `None` if no node publishes the port at `address`, or if only `allow_to` can deny the
/// connection.
pub(super) fn judge(
    state: &ClusterState,
    client: &Endpoint,
    address: IpAddr,
    (protocol, number): (Protocol, u16),
) -> Option<PortVerdict> {
    let is_uplink = desired::is_uplink(state, address);
    let has_address = |node: &NodeId| advertised(state, *node).any(|own| own == address);
    let node =
        if is_uplink { client.node } else { state.nodes.keys().copied().find(has_address)? };
    let host = state.node_name(node);
    let is_local = node == client.node;
    let mut ports = published_on(state, node, |_| true);
    ports.retain(|on| on.port.has(protocol, number));

    let is_attached = |network: NetworkId| {
        let mut local = state.endpoints.with(Tag::Node(network, client.node));
        local.any(|endpoint| containers::key(endpoint) == containers::key(client))
    };
    let bound_to = |on: &NodePort<'_>| {
        loopback(on.port).or_else(|| {
            let interface = on.port.interface.as_ref().filter(|_| is_local)?;
            let mut networks = on.own_networks(state);
            let is_insider = networks.any(|network| is_attached(network.id));
            (!is_insider).then(|| format!("interface {interface}"))
        })
    };
    if let Some(mut places) = ports.iter().map(bound_to).collect::<Option<Vec<_>>>() {
        let place = places.pop()?;
        return Some(PortVerdict::Refused(format!("{host} publishes it on {place} only")));
    }
    let on = ports.iter().find(|on| {
        bound_to(on).is_none()
            && on.port.host_ip.is_none_or(|ip| ip.is_unspecified() || ip == address)
    })?;

    // The container's own sandbox forwards such a connection, so it never leaves the network.
    if matches!(on.publisher, Publisher::Service(_))
        && on.port.interface.is_none()
        && !is_uplink
        && is_attached(on.network.id)
    {
        let network = &on.network.settings.name;
        return Some(PortVerdict::Allowed(format!(
            "the port is published on its network {network}"
        )));
    }

    let restriction = SourceLists::new(state).restriction(on, number, &Places::default())?;
    if is_local && restriction.networks.iter().any(|id| is_attached(*id)) {
        return None;
    }
    let in_family = |ip: &IpAddr| ip.is_ipv4() == address.is_ipv4();
    let source = if is_local {
        client.body.addresses().find(in_family)
    } else {
        advertised(state, client.node).find(in_family)
    }?;
    restriction.allowing(source).is_none().then(|| {
        let lists = border::sources(state, restriction.lists.keys());
        PortVerdict::Refused(format!("it reaches {host} as {source}, which is not in {lists}"))
    })
}

fn advertised(state: &ClusterState, node: NodeId) -> impl Iterator<Item = IpAddr> {
    let facts = state.nodes.get(&node).and_then(|node| node.facts.as_ref());
    facts.into_iter().flat_map(|facts| facts.addresses()).map(|address| address.ip())
}
