//! Routing for published ports: policy routes for marked replies, and routes for connections to
//! `localhost`.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};

use super::default_destination;
use crate::intent::{Fwmark, Mesh, NetworkIntent, Uplink};
use crate::names::{BRIDGE, TUNNEL, uplink_name};
use crate::state::{FdbEntry, Hop, Namespace, PolicyRule, RouteKey};

/// Configures the host so that connections to `127.0.0.1` and `[::1]` can be DNATed through the
/// uplink and get their replies.
pub(super) fn host(ns: &mut Namespace, vni: u32, uplink: &Uplink, published: bool) {
    let name = uplink_name(vni);
    for address in &uplink.host {
        match address {
            IpNet::V4(_) => {
                // Without published ports, write 0 explicitly, because the link can outlive the
                // last published port.
                let value = if published { "1" } else { "0" };
                ns.sysctls.insert(format!("net/ipv4/conf/{name}/route_localnet"), value.into());
            }
            IpNet::V6(_) if published => {
                let destination = IpNet::V6(Ipv6Net::from(Ipv6Addr::LOCALHOST));
                // Routes to one destination need distinct metrics, so each uplink uses its VNI.
                let key = RouteKey { table: RouteKey::LOCAL, destination, metric: vni };
                let hop = Hop { device: name.clone(), gateway: None, local: true, mtu: None };
                ns.routes.insert(key, hop);
            }
            IpNet::V6(_) => {}
        }
    }
}

/// Routes marked replies through the placeholder neighbour, in the network's namespace.
pub(super) fn network(ns: &mut Namespace, vni: u32, network: &NetworkIntent, mesh: &Mesh) {
    let neighbour = IpAddr::V6(mesh.neighbour);
    ns.neighbours.insert((BRIDGE.into(), neighbour), mesh.mac);
    ns.fdb.insert((TUNNEL.into(), mesh.mac), FdbEntry { vtep: None, bridge: true });
    for gateway in &network.gateways {
        let key = RouteKey::new(table(vni), default_destination(gateway.addr()));
        ns.routes.insert(key, Hop::via(BRIDGE, neighbour));
        ns.rules.insert(rule(gateway.addr(), mesh.mark, mesh.mark, vni));
    }
}

/// Routes a sandbox's marked packets through `hop`, for the address family of `like`.
pub(super) fn answers(ns: &mut Namespace, vni: u32, fwmark: Fwmark, like: IpAddr, hop: Hop) {
    if like.is_ipv4() {
        // Strict filtering would drop requests from sources that the main table routes elsewhere.
        ns.sysctls.insert(format!("net/ipv4/conf/{}/rp_filter", hop.device), "2".into());
    }
    ns.routes.insert(RouteKey::new(table(vni), default_destination(like)), hop);
    ns.rules.insert(rule(like, fwmark.mark, fwmark.mask, vni));
}

/// The table of a network's marked packets; VNIs have 24 bits.
pub(super) fn table(vni: u32) -> u32 {
    0x6f00_0000 | vni
}

fn rule(like: IpAddr, mark: u32, mask: u32, vni: u32) -> PolicyRule {
    let priority = PolicyRule::PRIORITY;
    PolicyRule { ipv6: like.is_ipv6(), priority, mark, mask, table: table(vni) }
}
