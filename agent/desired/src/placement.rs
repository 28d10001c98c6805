//! The desired state of an overlay network: its local and remote endpoints, routers and routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gossip::{ClusterState, Endpoint, EndpointId, MacAddr, Network, NodeId, Tag};
use imbl::OrdMap;
use ipam::subnet::overlap;
use ipnet::IpNet;
use loadbalancer::{MESH_MARK, PLACEHOLDER_MAC, PLACEHOLDER_NEIGHBOUR, SECOND_PLACEHOLDER};
use overlay::{Engine, LocalEndpoint, Mesh, NetworkIntent, RemoteEndpoint};
use types::extend_packed;

use super::policy_routing::PolicyRouting;
use super::{Inputs, Site, mtu, uplink};
use crate::addresses::{families, gateway, with_prefix};
use crate::hosts::{NetworkHosts, vtep};
use crate::local::LocalNode;
use crate::peer_paths::{has_encrypted_port, has_plain_port};
use crate::{PROBE_BUDGET, egress, floating, macs, tunnels};

/// The local and remote endpoints of a network.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Placements {
    /// The local endpoints, by id.
    pub(super) here: OrdMap<String, LocalEndpoint>,
    pub(super) remotes: OrdMap<MacAddr, RemoteEndpoint>,
    /// The node of each remote endpoint, if the network has an encrypted port.
    pub(super) nodes: OrdMap<MacAddr, NodeId>,
}

/// Places `endpoints`, which must have valid claims and be in claim order. The result is empty
/// until this node participates in the network.
pub(super) fn place_endpoints(
    inputs: &Inputs,
    network: &Network,
    endpoints: &[&Endpoint],
    routing: &PolicyRouting,
    left_out: &mut OrdMap<EndpointId, String>,
) -> Placements {
    let Inputs { state, local, .. } = inputs;
    let mut placements = Placements::default();
    if !takes_part(inputs, network) {
        return placements;
    }
    // Router MACs need no entry, because `is_fit` rejects them.
    let mut taken = BTreeSet::from([PLACEHOLDER_MAC]);
    let mut holds = |endpoint: &Endpoint| {
        macs::is_fit(&network.body, &endpoint.body) && taken.insert(endpoint.body.mac)
    };
    // Local endpoints come first, so that no remote record can take their MACs.
    let (here, mut elsewhere): (Vec<_>, Vec<_>) =
        endpoints.iter().copied().partition(|endpoint| endpoint.node == local.id);
    // Remote endpoints are sorted by their node's admission time, because a node can backdate its
    // own records.
    elsewhere.sort_by_key(|endpoint| state.nodes.get(&endpoint.node).map(|node| node.admitted));
    for endpoint in here {
        let Some(intent) = local_endpoint(endpoint, network, local, routing) else { continue };
        if !holds(endpoint) {
            left_out.insert(endpoint.body.id, mac_taken(endpoint));
            continue;
        }
        placements.here.insert(endpoint.body.id.to_string(), intent);
    }
    let mut remotes = Vec::new();
    for endpoint in elsewhere {
        let Some(vtep) = vtep(inputs, network, endpoint.node) else {
            let node = state.node_name(endpoint.node);
            let reason = format!("the underlay address of {node} has not been verified yet");
            left_out.insert(endpoint.body.id, reason);
            continue;
        };
        if !holds(endpoint) {
            left_out.insert(endpoint.body.id, mac_taken(endpoint));
            continue;
        }
        let remote = RemoteEndpoint { vtep, addresses: endpoint.body.addresses().collect() };
        let mac = endpoint.body.mac;
        remotes.push((mac, remote));
        if has_encrypted_port(state, network) {
            placements.nodes.insert(mac, endpoint.node);
        }
    }
    remotes.sort_unstable_by_key(|(mac, _)| *mac);
    extend_packed(&mut placements.remotes, remotes);
    placements
}

/// Whether the cluster state has this node's participation record for the network.
fn takes_part(Inputs { state, local, .. }: &Inputs, network: &Network) -> bool {
    state.nodes.get(&local.id).is_some_and(|node| node.participations.contains(&network.id))
}

/// The intent for a network on this host, and [`Placements::nodes`] extended with the routers.
/// `None` until this node participates in the network.
pub(super) fn network(
    inputs: &Inputs,
    site: &Site<'_>,
    placements: &Placements,
    hosts: &NetworkHosts,
    is_valid: impl Fn(&EndpointId) -> bool,
) -> Option<(NetworkIntent, OrdMap<MacAddr, NodeId>)> {
    let Inputs { state, unreachable, local, .. } = inputs;
    let network = site.network;
    if !takes_part(inputs, network) {
        return None;
    }
    let router_mac = macs::router(local.id, network.id);
    let mut nodes = placements.nodes.clone();
    nodes.extend(hosts.nodes.clone());
    let slot = local.persisted.uplinks.get(&network.body.vni);
    let slot = slot.filter(|_| !network.body.internal || site.need.port);
    let has_plain_port = has_plain_port(state, network, local.id);
    let has_second_tunnel = has_encrypted_port(state, network) && !network.body.encrypted;
    let mesh = Mesh {
        mark: MESH_MARK,
        neighbour: PLACEHOLDER_NEIGHBOUR,
        mac: PLACEHOLDER_MAC,
        second: (has_plain_port && has_second_tunnel).then_some(SECOND_PLACEHOLDER),
    };
    // Compare the addresses too, because the MAC in a record may belong to another endpoint.
    let is_programmed = |Endpoint { body, .. }: &Endpoint| {
        let remote = placements.remotes.get(&body.mac).filter(|_| is_valid(&body.id));
        placements.here.contains_key(&body.id.to_string())
            || remote.is_some_and(|remote| body.addresses().eq(remote.addresses.iter().copied()))
    };
    let intent = NetworkIntent {
        name: network.settings.name.clone(),
        mtu: mtu(state, network, local),
        path_limit: hosts.path_limit,
        encrypted: !has_plain_port,
        second_tunnel: has_second_tunnel.then(|| tunnels::subnet(state).into()),
        gateways: gateways(network),
        router_mac,
        internal: network.body.internal,
        multicast: network.settings.multicast,
        fast_path: local.fast_path,
        // A watched network always records traffic. Toggling this flag with the cluster size would
        // rewrite the table that holds the network's recorded connections.
        records_traffic: state.nodes.len() > PROBE_BUDGET + 1 || network.settings.watched,
        restricted: None,
        uplink: slot.map(|slot| uplink(state, network, local, *slot)),
        routes: routes(state, network, &is_valid),
        egress: egress::routers(state, unreachable, network, local.id),
        floating: floating::holders(state, unreachable, network, is_programmed),
        mesh: site.meshed.then_some(mesh),
        policies: None,
        endpoints: placements.here.clone(),
        remotes: placements.remotes.clone(),
        routers: hosts.routers.clone(),
    };
    Some((intent, nodes))
}

/// The intent for a local endpoint; `None` if its sandbox is unknown.
pub(super) fn local_endpoint(
    endpoint: &Endpoint,
    network: &Network,
    local: &LocalNode,
    routing: &PolicyRouting,
) -> Option<LocalEndpoint> {
    let id = endpoint.body.id;
    let place = local.place(endpoint)?;
    let engine = local.persisted.engines.get(&id);
    Some(LocalEndpoint {
        sandbox: place.sandbox.clone(),
        ifname: place.ifname.clone(),
        mac: endpoint.body.mac,
        addresses: with_prefix(endpoint, network),
        default_route: place.default_route,
        overrides_default: routing.overrides_default(id),
        fwmark: routing.mark(id),
        engine: engine.map(|engine| Engine { sandbox_mounted: engine.mounted }),
    })
}

/// The network's static routes, each with the address of its gateway endpoint, if there is one.
fn routes(
    state: &ClusterState,
    network: &Network,
    is_valid: impl Fn(&EndpointId) -> bool,
) -> BTreeMap<IpNet, Option<IpAddr>> {
    let routes = network.settings.routes.iter();
    let via = |range: &IpNet, name: &str| {
        let mut addresses = route_gateway(state, network, name, &is_valid)?.body.addresses();
        addresses.find(|address| address.is_ipv4() == range.addr().is_ipv4())
    };
    // A gateway may use source addresses from its range, so the range must not overlap the network.
    let is_beyond = |range: &IpNet| !families(network).any(|(_, net)| overlap(net, *range));
    let routes = routes.filter(|(range, _)| is_beyond(range));
    routes.map(|(range, name)| (*range, via(range, name))).collect()
}

/// The endpoint that a route names, among those that `is_valid` accepts.
pub(super) fn route_gateway<'a>(
    state: &'a ClusterState,
    network: &Network,
    name: &str,
    is_valid: impl Fn(&EndpointId) -> bool,
) -> Option<&'a Endpoint> {
    let is_called = |endpoint: &&&Endpoint| {
        endpoint.conflict.is_none() && endpoint.body.name.as_deref() == Some(name)
    };
    // Match aliases too, because Compose passes the service's name as an alias.
    let is_known_as =
        |endpoint: &&&Endpoint| endpoint.body.aliases.iter().any(|alias| alias == name);
    let named = state.endpoints.with(Tag::Name(network.id, name));
    let mut named: Vec<_> = named.filter(|endpoint| is_valid(&endpoint.body.id)).collect();
    // Sort one-off containers last. They have the service's alias too, but a restarted replica must
    // get the route.
    named.sort_by_key(|endpoint| (endpoint.body.is_one_off(), endpoint.claimed));
    named.iter().find(is_called).or(named.iter().find(is_known_as)).copied()
}

/// The gateways of a network, each with its subnet's prefix length.
pub(super) fn gateways(network: &Network) -> Vec<IpNet> {
    let gateway = |net: IpNet| IpNet::new(gateway(&network.body, net), net.prefix_len()).ok();
    families(network).filter_map(|(_, net)| gateway(net)).collect()
}

pub(super) fn mac_taken(endpoint: &Endpoint) -> String {
    format!("its MAC {} is already in use on this network", endpoint.body.mac)
}
