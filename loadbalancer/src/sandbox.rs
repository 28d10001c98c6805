//! The table in a sandbox. It translates connections to VIPs and published ports straight to a
//! backend, whether the sandbox opens or forwards them. In a sandbox on several networks, it routes
//! replies through the interface that the connection arrived on.
//!
//! A network's elements are the same in all its sandboxes, so
//! [`virtual_addresses`](crate::virtual_addresses) and [`published_ports`] render them once for the
//! maps and sets of [`sandbox`].

use nft::{Elements, Rules, add_element, element};

use crate::count;
use crate::multihoming::{self, Interface};
use crate::publish::{self, KeyKind, Node, SlotCache};
use crate::service::{IpFamily, PortMapping, Service};
use crate::vip;

/// The `inet` table of a sandbox, with the elements for its `interfaces`. The caller adds those of
/// its networks.
pub fn sandbox(interfaces: &[Interface]) -> Rules {
    let mut table = Rules::default();
    vip::declare(&mut table);
    for (chain, hook) in [("vip_refuse", "output"), ("vip_refuse_forwarded", "forward")] {
        table.chain(
            chain,
            Some(&format!("type filter hook {hook} priority filter")),
            [vip::REFUSE],
        );
    }
    publish::declare(&mut table, "mesh", KeyKind::Any);
    publish::declare(&mut table, "mesh_at", KeyKind::Address);
    for ip in ["4", "6"] {
        table.set(format!("mesh_nodes{ip}"), format!("type ipv{ip}_addr"));
    }
    let rules = [
        "ip daddr vmap @vip_pick4",
        "ip6 daddr vmap @vip_pick6",
        "ip daddr . meta l4proto . th dport vmap @mesh_at_pick4",
        "ip6 daddr . meta l4proto . th dport vmap @mesh_at_pick6",
        "ip daddr @mesh_nodes4 meta l4proto . th dport vmap @mesh_pick4",
        "ip6 daddr @mesh_nodes6 meta l4proto . th dport vmap @mesh_pick6",
    ];
    // This chain runs before the container engine's DNAT for DNS, which has priority -100.
    table.chain("vip_output", Some("type nat hook output priority -110"), rules);
    // This chain runs after the workload's own DNAT, such as that of a transparent proxy. It skips
    // the sandbox's addresses, because a nested engine's bridge can have the address of a node's.
    table.chain(
        "vip_forwarded",
        Some("type nat hook prerouting priority dstnat + 10"),
        ["fib daddr type local return"].into_iter().chain(rules),
    );
    count::in_sandbox(&mut table);
    multihoming::add(&mut table, interfaces);
    table
}

/// The sandbox elements for the `ports` that `nodes` publish through a network. The sandbox must do
/// this NAT itself, because a backend on its network would reply directly and bypass the addressed
/// node. If two ports have the same key, the first wins.
pub fn published_ports(ports: &[(&Service, PortMapping)], nodes: &[Node]) -> Elements {
    let mut elements = Elements::new();
    let mut slot_cache = SlotCache::default();
    for (service, port) in ports {
        publish::add_sandbox_elements(&mut elements, &mut slot_cache, service, port, nodes);
    }
    if !ports.is_empty() {
        for node in nodes {
            let set = format!("mesh_nodes{}", IpFamily::for_address(node.address).digit());
            add_element(&mut elements, set, element![node.address]);
        }
    }
    elements
}
