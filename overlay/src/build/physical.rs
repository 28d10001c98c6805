//! Physical networks. A sandbox gets a macvlan or ipvlan link on a parent interface, or a veth to a
//! bridge that the host already has. There is no tunnel, and overlayd provides no gateway.

use std::collections::BTreeMap;

use ipnet::IpNet;
use types::MacAddr;

use super::{mesh, same_family, sandbox_routes};
use crate::intent::{Engine, LocalEndpoint, PhysicalIntent};
use crate::names::{alias, bridge_port_name, engine_link_name};
use crate::sharing::Sharing;
use crate::state::{Hop, Link, LinkKind, Namespace, NetnsKey, Port};

/// An endpoint's interface, before or after it is moved into the sandbox.
pub(crate) fn link(network: &PhysicalIntent, mac: MacAddr) -> Link {
    let kind = match network.sharing {
        Sharing::Bridged => {
            LinkKind::Veth { peer: Some((NetnsKey::Host, bridge_port_name(network.vni, mac))) }
        }
        sharing => LinkKind::Shared { parent: network.parent.clone(), sharing },
    };
    Link {
        kind,
        mac: network.sharing.has_own_mac().then_some(mac),
        mtu: network.mtu,
        up: true,
        master: None,
        port: None,
        alias: alias(&network.name),
    }
}

/// An endpoint's port on the host's bridge. `peer` is its other end. The port gets a high MAC,
/// because a bridge without a fixed MAC adopts the lowest MAC among its ports. A change of the
/// bridge's MAC would invalidate its neighbours' caches.
pub(crate) fn bridge_port(
    network: &PhysicalIntent,
    mac: MacAddr,
    peer: Option<(NetnsKey, String)>,
) -> Link {
    let [_, rest @ ..] = mac.0;
    let [b, c, d, e, f] = rest;
    Link {
        kind: LinkKind::Veth { peer },
        mac: Some(MacAddr([0xfe, b, c, d, e, f])),
        mtu: network.port_mtu,
        master: network.port_mtu.map(|_| network.parent.name.clone()),
        port: network.port_mtu.map(|_| Port::FRESH),
        ..link(network, mac)
    }
}

/// Adds an endpoint's objects to the host and sandbox namespaces.
pub(crate) fn endpoint(
    namespaces: &mut BTreeMap<NetnsKey, Namespace>,
    network: &PhysicalIntent,
    endpoint: &LocalEndpoint,
) {
    let own = link(network, endpoint.mac);
    let host = namespaces.entry(NetnsKey::Host).or_default();
    let inside = (NetnsKey::Sandbox(endpoint.sandbox.clone()), endpoint.ifname.clone());
    if network.sharing == Sharing::Bridged {
        let peer = endpoint.engine.is_none().then_some(inside);
        let port = bridge_port(network, endpoint.mac, peer);
        host.links.insert(bridge_port_name(network.vni, endpoint.mac), port);
    } else if endpoint.engine.is_some() {
        // The link is created when the engine requests it. If it stays on the host, it is removed
        // with the endpoint.
        host.links.insert(engine_link_name(endpoint.mac), Link { up: false, ..own.clone() });
    }
    let gateways = if network.sharing.is_routed() { &[][..] } else { &network.gateways };
    super::endpoint(namespaces, network.vni, gateways, endpoint, own);
    if endpoint.engine == Some(Engine { sandbox_mounted: false }) {
        return;
    }
    let ns = namespaces.entry(NetnsKey::Sandbox(endpoint.sandbox.clone())).or_default();
    policy_routes(ns, network, endpoint);
    if endpoint.engine.is_some() {
        return;
    }
    let name = &endpoint.ifname;
    for (family, switch, value) in [
        // Announce the address, because neighbours may have cached another MAC for it.
        ("ipv4", "arp_notify", "1"),
        ("ipv6", "ndisc_notify", "1"),
        // Addresses and routes are static, so router advertisements are ignored.
        ("ipv6", "accept_ra", "0"),
    ] {
        ns.sysctls.insert(format!("net/{family}/conf/{name}/{switch}"), value.into());
    }
    if network.sharing.is_routed() && endpoint.default_route {
        for address in &endpoint.addresses {
            super::default_by_device(ns, name, address.addr());
        }
    }
}

/// Adds the fallback default routes of an endpoint with policy routing. A routed ipvlan has no
/// gateway, so its marked packets get their on-link route here too.
fn policy_routes(ns: &mut Namespace, network: &PhysicalIntent, endpoint: &LocalEndpoint) {
    if endpoint.default_route && sandbox_routes::is_overridden(ns) {
        // Multicast and broadcast stay on the LAN.
        sandbox_routes::multicast(ns, endpoint);
    }
    let Some(fwmark) = endpoint.fwmark else { return };
    for address in endpoint.addresses.iter().map(IpNet::addr) {
        let hop = if network.sharing.is_routed() {
            let hop = Hop::on_link(&endpoint.ifname);
            mesh::answers(ns, network.vni, fwmark, address, hop.clone());
            hop
        } else {
            let Some(gateway) = same_family(&network.gateways, address) else { continue };
            Hop::via(&endpoint.ifname, gateway)
        };
        sandbox_routes::fallback(ns, network.vni, false, endpoint, address, hop);
    }
}
