//! The ports that connect a network's bridge to other hosts: one for plain VXLAN, one for WireGuard,
//! or both. The bridge's entry for each remote MAC selects the port.

use std::net::IpAddr;

use super::link;
use crate::intent::{Intent, NetworkIntent};
use crate::names::{BRIDGE, TUNNEL};
use crate::state::{FdbEntry, Link, LinkKind, Namespace, Port, Vxlan};

/// Adds the ports, and their entries for the remote endpoints and routers.
pub(super) fn add(ns: &mut Namespace, intent: &Intent, vni: u32, network: &NetworkIntent) {
    add_links(ns, intent, vni, network);
    // With a TAP, userspace WireGuard maps MACs to hosts and does the flooding.
    let is_behind_tap = |vtep| intent.tunnels.is_none() && network.is_encrypted_to(vtep);
    for (mac, vtep) in network.vteps() {
        let entry = FdbEntry { vtep: (!is_behind_tap(vtep)).then_some(vtep), bridge: true };
        ns.fdb.insert((port_to(network, vtep).into(), mac), entry);
    }
    for router in network.routers.values() {
        if network.multicast && !is_behind_tap(router.vtep) {
            ns.floods.insert((port_to(network, router.vtep).into(), router.vtep));
        }
    }
}

fn add_links(ns: &mut Namespace, intent: &Intent, vni: u32, network: &NetworkIntent) {
    let vxlan = |local, port, encrypted| {
        LinkKind::Vxlan(Vxlan { vni, local: Some(local), port, learning: false, encrypted })
    };
    let ports = &intent.underlay.ports;
    let plain = vxlan(intent.underlay.address, ports.vxlan, false);
    let encrypted = match &intent.tunnels {
        Some(tunnels) => vxlan(tunnels.address.addr().into(), ports.encrypted, true),
        None => LinkKind::Tap,
    };
    let flags = if network.multicast { Port::MULTICAST_TUNNEL } else { Port::TUNNEL };
    // Otherwise the bridge would forward one host's frames to another, possibly in cleartext. A
    // lone second port stays isolated, because a plain port is removed only after it has changed.
    let flags = Port { isolated: network.second_tunnel.is_some(), ..flags };
    for (name, kind) in [(network.plain_port(), plain), (network.encrypted_port(), encrypted)] {
        let Some(name) = name else { continue };
        let port = Link { master: Some(BRIDGE.into()), port: Some(flags), ..link(network, kind) };
        ns.links.insert(name.into(), port);
    }
}

fn port_to(network: &NetworkIntent, vtep: IpAddr) -> &'static str {
    network.encrypted_port().filter(|_| network.is_encrypted_to(vtep)).unwrap_or(TUNNEL)
}
