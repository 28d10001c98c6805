//! Routes that give a sandbox a network's features although its default route may use another
//! network.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use super::{LAST, default_destination, mesh, same_family};
use crate::intent::{Intent, LocalEndpoint, NetworkIntent};
use crate::state::{Hop, Namespace, PolicyRule, RouteKey};

/// Adds the default routes of an endpoint on an overlay network.
pub(super) fn add(ns: &mut Namespace, vni: u32, network: &NetworkIntent, own: &LocalEndpoint) {
    for address in own.addresses.iter().map(IpNet::addr) {
        let Some(gateway) = same_family(&network.gateways, address) else { continue };
        let hop = Hop::via(&own.ifname, gateway);
        if own.overrides_default {
            // Override the default route with policy rules, because the route may belong to a
            // container engine. More specific routes in the main table would not work: Docker
            // refuses a new interface whose address lies inside such a route.
            for (after, table) in [(1, RouteKey::MAIN), (2, mesh::table(vni))] {
                let ipv6 = address.is_ipv6();
                let priority = PolicyRule::PRIORITY + after;
                ns.rules.insert(PolicyRule { ipv6, priority, mark: 0, mask: 0, table });
            }
        }
        fallback(ns, vni, network.internal, own, address, hop);
    }
}

/// Whether [`add`] has overridden the sandbox's default route.
pub(super) fn is_overridden(ns: &Namespace) -> bool {
    ns.rules.iter().any(|rule| rule.table == RouteKey::MAIN)
}

/// Adds a default route of last resort through an interface with policy routing. The kernel needs
/// some route before it looks at marks, and the default network may lack this IP version. Internal
/// networks come last, because only replies leave them.
pub(super) fn fallback(
    ns: &mut Namespace,
    vni: u32,
    internal: bool,
    own: &LocalEndpoint,
    like: IpAddr,
    hop: Hop,
) {
    if own.fwmark.is_some() && !own.default_route {
        let metric = vni | if internal { 0x6f00_0000 } else { 0x6e00_0000 };
        ns.routes.insert(RouteKey { metric, ..RouteKey::main(default_destination(like)) }, hop);
    }
}

/// The sandboxes whose default route uses a physical network. Their multicast and broadcast stay on
/// that network.
pub(super) fn with_physical_default(intent: &Intent) -> BTreeSet<&str> {
    let endpoints = intent.physical.values().flat_map(|network| network.endpoints.values());
    endpoints.filter(|own| own.default_route).map(|own| own.sandbox.as_str()).collect()
}

/// Routes multicast and broadcast of programs that name no interface. Among several multicast
/// networks, the one with the default route wins, and otherwise the first for which this function
/// is called.
pub(super) fn multicast(ns: &mut Namespace, own: &LocalEndpoint) {
    let keys = own.addresses.iter().flat_map(|address| match address.addr() {
        IpAddr::V4(_) => {
            let groups = IpNet::new_assert(Ipv4Addr::new(224, 0, 0, 0).into(), 4);
            let all = [groups, IpAddr::from(Ipv4Addr::BROADCAST).into()];
            all.map(|to| RouteKey { metric: LAST, ..RouteKey::main(to) }).to_vec()
        }
        IpAddr::V6(_) => {
            // Metric 255 takes precedence over the `ff00::/8` route with metric 256 that the kernel
            // gives every interface.
            let destination =
                IpNet::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8);
            vec![RouteKey { table: RouteKey::LOCAL, destination, metric: 255 }]
        }
    });
    for key in keys {
        if own.default_route || !ns.routes.contains_key(&key) {
            ns.routes.insert(key, Hop::on_link(&own.ifname));
        }
    }
}
