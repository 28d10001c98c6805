//! The table in a sandbox. It translates outgoing connections to VIPs and published ports straight to a backend. In a sandbox
//! on several networks, it routes replies through the interface that the connection arrived on.
//!
//! A network's elements are the same in all its sandboxes, so [`virtual_addresses`](crate::virtual_addresses) and
//! [`published_ports`] render them once for the maps and sets of [`sandbox`].

use ipnet::IpNet;
use nft::{Elements, Rules, add_element, element};

use crate::count;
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
    /// Whether the sandbox's default routes use this interface, so that its replies need no policy routing. If no interface is
    /// the default, otherwise unrouted traffic uses the first.
    pub default: bool,
    /// Its addresses with their subnets.
    pub addresses: Vec<IpNet>,
}

impl Interface {
    /// The bits of a mark that say by which interface an answer leaves.
    pub const MASK: u32 = 0x2ff;
    const MARKED: u32 = 0x200;
    /// The answer's source has to be turned back to this interface's address.
    const WILDCARD: u32 = 0x100;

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
    answers(&mut table, interfaces);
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

/// Connections from outside an interface's subnet are marked by interface, and their answers routed by that mark. A UDP server bound to the wildcard
/// would answer from the default interface's address, or the first's where none is the default: its datagrams (those only) are translated to that address, so that the answer is
/// translated back.
fn answers(table: &mut Rules, interfaces: &[Interface]) {
    if interfaces.iter().all(|interface| interface.default) {
        return;
    }
    table.map("leg_mark", "type ifname : mark");
    for d in ["4", "6"] {
        table.set(format!("leg_inside{d}"), format!("type ifname . ipv{d}_addr; flags interval"));
        table.map(format!("leg_primary{d}"), format!("type mark : ipv{d}_addr"));
    }
    let (marked, wildcard) = (Interface::MARKED, Interface::WILDCARD);
    table.chain(
        "leg_in",
        Some("type filter hook prerouting priority mangle"),
        [
            "ct state new iifname . ip saddr != @leg_inside4 ct mark set iifname map @leg_mark".into(),
            "ct state new ip6 saddr != fe80::/10 iifname . ip6 saddr != @leg_inside6 ct mark set iifname map @leg_mark".into(),
            format!("ct state new ct mark & {marked:#x} != 0 meta l4proto udp socket wildcard 1 ct mark set ct mark | {wildcard:#x}"),
        ],
    );
    table.chain(
        "leg_nat",
        Some("type nat hook prerouting priority dstnat"),
        ["dnat ip to ct mark map @leg_primary4", "dnat ip6 to ct mark map @leg_primary6"],
    );
    table.chain(
        "leg_out",
        Some("type route hook output priority mangle"),
        [format!("ct mark & {marked:#x} != 0 meta mark set ct mark & {:#x}", Interface::MASK)],
    );
    let primary = |ip| {
        let of = |interface: &Interface| {
            interface.addresses.iter().map(IpNet::addr).find(|a| Ip::of(*a) == ip)
        };
        let mut defaults = interfaces.iter().filter(|interface| interface.default);
        let addressed = |interface| Some((interface, of(interface)?));
        defaults.find_map(addressed).or_else(|| interfaces.iter().find_map(addressed))
    };
    for interface in interfaces {
        for net in &interface.addresses {
            let d = Ip::of(net.addr()).digit();
            table.element(format!("leg_inside{d}"), element![&*interface.ifname, *net]);
        }
        if interface.default {
            continue;
        }
        table.element("leg_mark", element![&*interface.ifname => interface.mark()]);
        for ip in Ip::BOTH {
            if let Some((_, address)) = primary(ip).filter(|(primary, _)| *primary != interface) {
                let mark = interface.mark() | wildcard;
                table.element(format!("leg_primary{}", ip.digit()), element![mark => address]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(ifname: &str, index: u8, default: bool, address: &str) -> Interface {
        let addresses = vec![address.parse().expect("an address")];
        Interface { ifname: ifname.into(), index, default, addresses }
    }

    fn elements(interfaces: &[Interface], set: &str) -> Vec<String> {
        nft::texts(sandbox(interfaces).elements.get(set).into_iter().flatten())
    }

    #[test]
    fn wildcard_udp_is_translated_to_the_default_or_first_interface() {
        let two = |default| {
            [
                interface("eth0", 1, default, "10.0.1.8/24"),
                interface("eth1", 2, false, "10.0.2.8/24"),
            ]
        };
        let wildcard = two(true)[1].mark() | Interface::WILDCARD;
        let expected = [format!("{wildcard} : 10.0.1.8")];
        assert_eq!(elements(&two(true), "leg_primary4"), expected);
        assert_eq!(elements(&two(false), "leg_primary4"), expected, "it answers from its own");
        assert_eq!(elements(&two(true), "leg_mark").len(), 1);
        assert_eq!(
            elements(&two(false), "leg_mark").len(),
            2,
            "but its answers are led all the same"
        );
    }

    #[test]
    fn single_default_interface_needs_no_policy_routing() {
        assert!(
            !sandbox(&[interface("eth0", 1, true, "10.0.1.8/24")])
                .ruleset
                .chains
                .contains_key("leg_in")
        );
        assert!(
            sandbox(&[interface("eth0", 1, false, "10.0.1.8/24")])
                .ruleset
                .chains
                .contains_key("leg_in")
        );
    }
}
