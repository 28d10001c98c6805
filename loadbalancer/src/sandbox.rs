//! The table in a sandbox. It translates outgoing connections to VIPs and published ports straight to a backend. In a sandbox
//! on several networks, it routes replies through the interface that the connection arrived on.
//!
//! A network's elements are the same in all its sandboxes, so [`virtual_addresses`](crate::virtual_addresses) and
//! [`published_ports`] render them once for the maps and sets of [`sandbox`].

use ipnet::IpNet;
use nft::{Elements, Rules, add_element, element};

use crate::count;
use crate::multihoming;
use crate::publish::{self, KeyKind, Node, SlotCache};
use crate::service::{Ip, PortMapping, Service};
use crate::vip;

/// An interface of a sandbox on several networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// Its name in the sandbox.
    pub ifname: String,
    /// 1 to 255, fixed while the interface exists. Answers are routed by `fwmark` [`Interface::mark`] under [`Interface::MASK`].
    pub index: u8,
    /// Whether the sandbox's default routes use this interface. If no interface is the default, otherwise unrouted traffic
    /// uses the first.
    pub default: bool,
    /// Whether a policy rule routes its mark. Without one, its packets are not marked.
    pub marked: bool,
    /// Its addresses with their subnets.
    pub addresses: Vec<IpNet>,
    /// Further prefixes that the sandbox routes through it.
    pub routes: Vec<IpNet>,
}

impl Interface {
    /// The bits of a mark that say by which interface an answer leaves.
    pub const MASK: u32 = 0x2ff;
    pub(crate) const MARKED: u32 = 0x200;
    /// The answer's source has to be turned back to this interface's address.
    pub(crate) const WILDCARD: u32 = 0x100;

    /// The mark of packets that leave by this interface's gateway.
    pub fn mark(&self) -> u32 {
        Self::MARKED | u32::from(self.index)
    }
}

/// The table of a sandbox (`inet`), with the elements of its own `interfaces`. Those of its networks go beside them.
pub fn sandbox(interfaces: &[Interface]) -> Rules {
    let mut table = Rules::default();
    vip::declare(&mut table);
    vip::refuse(&mut table, "output", "");
    publish::declare(&mut table, "mesh", KeyKind::Any);
    publish::declare(&mut table, "mesh_at", KeyKind::Address);
    for ip in ["4", "6"] {
        table.set(format!("mesh_nodes{ip}"), format!("type ipv{ip}_addr"));
    }
    // Before the engine's own translation of DNS, which is at -100.
    let rules = [
        "ip daddr vmap @vip_pick4",
        "ip6 daddr vmap @vip_pick6",
        "ip daddr . meta l4proto . th dport vmap @mesh_at_pick4",
        "ip6 daddr . meta l4proto . th dport vmap @mesh_at_pick6",
        "ip daddr @mesh_nodes4 meta l4proto . th dport vmap @mesh_pick4",
        "ip6 daddr @mesh_nodes6 meta l4proto . th dport vmap @mesh_pick6",
    ];
    table.chain("vip_output", Some("type nat hook output priority -110"), rules);
    count::in_sandbox(&mut table);
    multihoming::add(&mut table, interfaces);
    table
}

/// The sandbox elements for the `ports` that `nodes` publish through a network. The sandbox must do this NAT itself, because a
/// backend on its network would reply directly and bypass the addressed node. If two ports have the same key, the first wins.
pub fn published_ports(ports: &[(&Service, PortMapping)], nodes: &[Node]) -> Elements {
    let mut elements = Elements::new();
    let mut deals = SlotCache::default();
    for (service, port) in ports {
        publish::translate_here(&mut elements, &mut deals, service, port, nodes);
    }
    if !ports.is_empty() {
        for node in nodes {
            let set = format!("mesh_nodes{}", Ip::of(node.address).digit());
            add_element(&mut elements, set, element![node.address]);
        }
    }
    elements
}
