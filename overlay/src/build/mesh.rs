//! Routing for published ports: policy routes for marked replies, and routes for connections to
//! `localhost`.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};
use types::MacAddr;

use super::default_destination;
use crate::intent::{Fwmark, Mesh, NetworkIntent, Uplink};
use crate::names::{BRIDGE, SECOND_TUNNEL, uplink_name};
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
    let any_router = rule(mesh.neighbour.into(), mesh.mark, mesh.mark, vni);
    if let Some(port) = network.plain_port().or(network.encrypted_port()) {
        add_placeholder(ns, network, port, (mesh.neighbour, mesh.mac), any_router);
    }
    if let Some(second) = mesh.second {
        let priority = any_router.priority - 1;
        let table = SECOND_TABLES | vni;
        let encrypted_router = PolicyRule { priority, mask: u32::MAX, table, ..any_router };
        add_placeholder(ns, network, SECOND_TUNNEL, second, encrypted_router);
    }
}

/// Routes the packets that `selector` matches, in each family, to a placeholder on `port`.
fn add_placeholder(
    ns: &mut Namespace,
    network: &NetworkIntent,
    port: &str,
    (neighbour, mac): (Ipv6Addr, MacAddr),
    selector: PolicyRule,
) {
    ns.neighbours.insert((BRIDGE.into(), neighbour.into()), mac);
    ns.fdb.insert((port.into(), mac), FdbEntry { vtep: None, bridge: true });
    for gateway in &network.gateways {
        let key = RouteKey::new(selector.table, default_destination(gateway.addr()));
        ns.routes.insert(key, Hop::via(BRIDGE, neighbour.into()));
        ns.rules.insert(PolicyRule { ipv6: gateway.addr().is_ipv6(), ..selector });
    }
}

/// The base of the table numbers for second placeholders. The low 24 bits are the VNI.
const SECOND_TABLES: u32 = 0x6c00_0000;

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
