//! Rules for a sandbox with several interfaces. A reply leaves through the interface that its
//! connection arrived on, and a new connection leaves with a source address that its interface may
//! use.

use std::cmp::Reverse;
use std::net::IpAddr;

use ipnet::IpNet;
use nft::{Rules, Value, element};

use crate::service::IpFamily;

/// An interface of a sandbox on several networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// Its name in the sandbox.
    pub ifname: String,
    /// 1 to 255, fixed while the interface exists. Replies are routed by `fwmark`
    /// [`Interface::mark`] under [`Interface::MASK`].
    pub index: u8,
    /// Whether the sandbox's default routes use this interface. If no interface is the default,
    /// traffic without a more specific route uses the first interface.
    pub default: bool,
    /// Whether a policy rule routes its mark. Without one, its packets are not marked.
    pub marked: bool,
    /// Its addresses with their subnets.
    pub addresses: Vec<IpNet>,
    /// Further prefixes that the sandbox routes through it.
    pub routes: Vec<IpNet>,
}

impl Interface {
    /// The bits of a mark that select a reply's output interface.
    pub const MASK: u32 = 0x2ff;
    const MARKED: u32 = 0x200;
    /// Set if the reply's source must be NATed back to this interface's address.
    const WILDCARD: u32 = 0x100;

    /// The mark of packets that leave by this interface's gateway.
    pub fn mark(&self) -> u32 {
        Self::MARKED | u32::from(self.index)
    }
}

/// Adds the rules, if any interface has policy routing.
pub(crate) fn add(table: &mut Rules, interfaces: &[Interface]) {
    if !interfaces.iter().any(|interface| interface.marked) {
        return;
    }
    for d in ["4", "6"] {
        table.set(format!("leg_inside{d}"), format!("type ifname . ipv{d}_addr; flags interval"));
    }
    for interface in interfaces {
        for net in &interface.addresses {
            let d = IpFamily::for_address(net.addr()).digit();
            table.element(format!("leg_inside{d}"), element![&*interface.ifname, *net]);
        }
    }
    mark_incoming(table, interfaces);
    wildcard_udp(table, interfaces);
    route_outgoing(table, interfaces);
    masquerade(table);
    route_forwarded(table, interfaces);
}

/// Marks connections from outside an interface's subnet with that interface.
fn mark_incoming(table: &mut Rules, interfaces: &[Interface]) {
    table.map("leg_mark", "type ifname : mark");
    for interface in interfaces.iter().filter(|interface| interface.marked) {
        table.element("leg_mark", element![&*interface.ifname => interface.mark()]);
    }
    table.chain(
        "leg_in",
        // A NAT chain sees only a connection's first packet. This one runs before any that does NAT.
        Some("type nat hook prerouting priority -199"),
        [
            "ct state new iifname . ip saddr != @leg_inside4 ct mark set iifname map @leg_mark".into(),
            "ct state new ip6 saddr != fe80::/10 iifname . ip6 saddr != @leg_inside6 ct mark set iifname map @leg_mark".into(),
            format!(
                "ct state new {} meta l4proto udp fib daddr type local socket wildcard 1 ct mark set ct mark | {:#x}",
                is_marked(),
                Interface::WILDCARD
            ),
        ],
    );
}

/// Adds DNAT for UDP servers on the wildcard address. Such a server replies from the address of the
/// interface that the main table chooses for the client. Requests are DNATed to that address, so
/// that conntrack recognises the reply and reverses the NAT.
fn wildcard_udp(table: &mut Rules, interfaces: &[Interface]) {
    let both = Interface::MARKED | Interface::WILDCARD;
    let mut rules = vec![format!("ct mark & 0xffffff00 != {both:#x} return")];
    for (prefix, source) in prefixes(interfaces) {
        let ip = keyword(source);
        rules.push(format!("{ip} saddr {prefix} dnat {ip} to {source}"));
    }
    for (family, keyword) in [(IpFamily::V4, "ip"), (IpFamily::V6, "ip6")] {
        let d = family.digit();
        table.map(format!("leg_primary{d}"), format!("type mark : ipv{d}_addr"));
        rules.push(format!("dnat {keyword} to ct mark map @leg_primary{d}"));
        let by_preference = interfaces.iter().filter(|one| one.default).chain(interfaces);
        let mut addressed = by_preference.filter_map(|one| Some((one, address(one, family)?)));
        let Some((primary, source)) = addressed.next() else { continue };
        for interface in interfaces.iter().filter(|one| one.marked && *one != primary) {
            let mark = interface.mark() | Interface::WILDCARD;
            table.element(format!("leg_primary{d}"), element![mark => source]);
        }
    }
    table.chain("leg_nat", Some("type nat hook prerouting priority dstnat"), rules);
}

/// Routes replies by their connection's mark. Other packets to external destinations use the
/// interface that has their source address. Either the program has bound that address, or it was
/// chosen for a VIP whose backend is external.
fn route_outgoing(table: &mut Rules, interfaces: &[Interface]) {
    table.set("leg_direct", "type ifname . mark");
    for interface in interfaces.iter().filter(|interface| interface.marked) {
        for mark in [interface.mark(), interface.mark() | Interface::WILDCARD] {
            table.element("leg_direct", element![&*interface.ifname, mark]);
        }
    }
    // Keep the main table's route if it already uses the right interface, because it may have a
    // better gateway.
    let reply =
        format!("oifname . ct mark != @leg_direct meta mark set ct mark & {:#x}", Interface::MASK);
    table.chain("leg_reply", None, [reply]);
    let mut rules = vec![format!("{} goto leg_reply", is_marked())];
    rules.extend(route_by_source(table, interfaces));
    // This chain runs after the DNAT of VIPs.
    table.chain("leg_out", Some("type route hook output priority -90"), rules);
}

/// Returns the rules for packets from an address of another interface than the default one. Every
/// packet passes them, so the cheap comparisons precede the lookups in interval sets.
fn route_by_source(table: &mut Rules, interfaces: &[Interface]) -> Vec<String> {
    let mut rules = Vec::new();
    let attached = prefixes(interfaces);
    for (family, name) in [(IpFamily::V4, "ip"), (IpFamily::V6, "ip6")] {
        let d = family.digit();
        let sources = format!("leg_source{d}");
        table.map(&sources, format!("type ipv{d}_addr : mark"));
        for interface in interfaces.iter().filter(|link| link.marked && !link.default) {
            let addresses = interface.addresses.iter().map(IpNet::addr);
            for address in addresses.filter(|address| IpFamily::for_address(*address) == family) {
                table.element(&sources, element![address => interface.mark()]);
                rules.push(format!("{name} saddr {address} goto leg_by_source{d}"));
            }
        }
        let prefixes =
            attached.iter().filter(|(_, source)| IpFamily::for_address(*source) == family);
        let returns = prefixes.map(|(prefix, _)| format!("{name} daddr {prefix} return"));
        let external = [
            "meta mark != 0 return".to_owned(),
            "ct status dnat goto leg_external".to_owned(),
            format!("oifname . {name} saddr != @leg_inside{d} goto leg_external"),
        ];
        table.chain(&format!("leg_by_source{d}"), None, returns.chain(external));
    }
    let mark = [
        "ip6 daddr fe80::/10 return",
        "fib daddr type != unicast return",
        "meta mark set ip saddr map @leg_source4",
        "meta mark set ip6 saddr map @leg_source6",
    ];
    table.chain("leg_external", None, mark);
    rules
}

/// Masquerades if the source address does not belong to the output interface. A connection to a
/// node's published port gets its source from the default route, and is then DNATed to a backend
/// that may be on another interface. A forwarded connection to such a port is masqueraded too,
/// because the workload's own masquerading may cover only the default interface.
fn masquerade(table: &mut Rules) {
    let rules = [("ip", 4), ("ip6", 6)].map(|(ip, d)| {
        let inside = format!("ct status dnat oifname . {ip} daddr @leg_inside{d}");
        [
            format!("ct status dnat oifname . {ip} saddr @leg_inside{d} return"),
            format!("{inside} fib saddr type local masquerade"),
            format!("{inside} ct original {ip} daddr @mesh_nodes{d} masquerade"),
        ]
    });
    table.chain("leg_snat", Some("type nat hook postrouting priority srcnat"), rules.concat());
}

/// Routes the replies of a server behind the sandbox, such as a nested container, by their
/// connection's mark, unless the main table already uses the right interface.
fn route_forwarded(table: &mut Rules, interfaces: &[Interface]) {
    // The rules contain the untrusted names, because `nft` cannot concatenate `fib daddr oifname`.
    let marked = interfaces.iter().filter(|one| one.marked && Value::from(&*one.ifname).is_plain());
    let rules = marked.map(|interface| {
        let ifname = &interface.ifname;
        let mark = interface.mark();
        let mask = !Interface::WILDCARD;
        format!(
            r#"ct mark & {mask:#x} == {mark:#x} ct direction reply fib daddr oifname != "{ifname}" meta mark set {mark:#x}"#
        )
    });
    // This chain runs after NAT has restored the client's address as the destination.
    table.chain("leg_forwarded", Some("type filter hook prerouting priority -80"), rules);
}

/// The subnets and routed prefixes of all interfaces, longest first, each with the source address
/// that the kernel chooses for it.
fn prefixes(interfaces: &[Interface]) -> Vec<(IpNet, IpAddr)> {
    let mut prefixes = Vec::new();
    for interface in interfaces {
        prefixes.extend(interface.addresses.iter().map(|net| (net.trunc(), net.addr())));
        let source = |net: &IpNet| {
            Some((net.trunc(), address(interface, IpFamily::for_address(net.addr()))?))
        };
        prefixes.extend(interface.routes.iter().filter_map(source));
    }
    prefixes.sort_by_key(|(prefix, _)| Reverse(prefix.prefix_len()));
    prefixes
}

fn address(interface: &Interface, family: IpFamily) -> Option<IpAddr> {
    interface
        .addresses
        .iter()
        .map(IpNet::addr)
        .find(|address| IpFamily::for_address(*address) == family)
}

fn keyword(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

/// Matches connections with one of our marks. It compares all upper bits, because a VPN in the
/// sandbox may use a mark that shares a bit with ours.
fn is_marked() -> String {
    format!("ct mark & 0xfffffe00 == {:#x}", Interface::MARKED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sandbox::sandbox;

    fn interface(ifname: &str, index: u8, default: bool, address: &str) -> Interface {
        let addresses = vec![address.parse().expect("an address")];
        let (ifname, routes) = (ifname.into(), Vec::new());
        Interface { ifname, index, default, marked: true, addresses, routes }
    }

    fn two(default: bool) -> [Interface; 2] {
        [interface("eth0", 1, default, "10.0.1.8/24"), interface("eth1", 2, false, "10.0.2.8/24")]
    }

    #[test]
    fn wildcard_udp_is_translated_to_the_default_or_first_interface() {
        let wildcard = two(true)[1].mark() | Interface::WILDCARD;
        for default in [true, false] {
            let primary = nft::texts(&sandbox(&two(default)).elements["leg_primary4"]);
            assert_eq!(primary, [format!("{wildcard} : 10.0.1.8")]);
        }
    }

    #[test]
    fn wildcard_udp_from_a_routed_prefix_is_translated_to_that_interface() {
        let mut interfaces = two(true);
        interfaces[1].routes = vec!["10.0.0.0/16".parse().expect("a prefix")];
        let table = sandbox(&interfaces);
        let expected = [
            "ip saddr 10.0.1.0/24 dnat ip to 10.0.1.8",
            "ip saddr 10.0.2.0/24 dnat ip to 10.0.2.8",
            "ip saddr 10.0.0.0/16 dnat ip to 10.0.2.8",
        ];
        assert_eq!(table.ruleset.chains["leg_nat"].rules[1..4], expected);
    }

    #[test]
    fn unmarked_interfaces_need_no_rules() {
        let unmarked = two(true).map(|interface| Interface { marked: false, ..interface });
        assert!(!sandbox(&unmarked).ruleset.chains.contains_key("leg_in"));
    }
}
