//! The tables in a network namespace. They forward a published port to a backend without changing
//! the source address, and route the replies back through the ingress node.
//!
//! ```text
//! ingress node's network            backend node's network
//! up0 -> dnat -> br0 -> vx0 ~~~~~~> vx0: lift, mark = router -> br0: ct mark = mark, zone = router -> backend
//! up0 <------------ br0 <- vx0 <~~~ vx0 <- br0, MAC = router of mark <- route by mark <- mark = ct mark <- reply
//! ```
//!
//! The caller must also configure, in the network's namespace: a permanent neighbour
//! [`PLACEHOLDER_NEIGHBOUR`] with [`PLACEHOLDER_MAC`] on `br0` and an FDB entry of that MAC on
//! `vx0` (`master static`); a route table with both default routes by that neighbour, and one
//! policy rule per family, `fwmark MESH_MARK/MESH_MARK`, that selects that table.
//!
//! The bridge chooses a reply's port before its MAC is replaced. A network with a plain and an
//! encrypted port therefore has [`SECOND_PLACEHOLDER`] on the encrypted one, selected by the rule
//! `fwmark MESH_MARK`. A reply to a router behind that port has this mark only while it is routed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use ipnet::IpNet;
use nft::{Rules, SharedChain, Value, element};
use types::MacAddr;

use crate::aliases::{LocalPort, local_ports};
use crate::count;
use crate::events::mute_closed;
use crate::missed_nat;
use crate::publish::{self, Destination, KeyKind, SlotCache};
use crate::service::Service;
use crate::vip;

/// The inputs of a network's tables.
#[derive(Clone, Debug)]
pub struct Network<'a> {
    /// Services of the network.
    pub services: Vec<&'a Service>,
    /// This node's router MAC in the network.
    pub router: MacAddr,
    /// The router MACs of the other nodes.
    pub routers: BTreeSet<MacAddr>,
    /// The interface name that matches the bridge's tunnel ports.
    pub tunnel: &'a str,
    /// The routers behind the encrypted port, if the network also has a plain one.
    pub encrypted_routers: Option<BTreeSet<MacAddr>>,
    /// Ranges that are routed through endpoints. Traffic from other routers to these is not mesh
    /// traffic.
    pub beyond: Vec<IpNet>,
}

/// The mark bit that selects the route through the placeholder neighbour. The other bits identify
/// the ingress router.
pub const MESH_MARK: u32 = 0x8000_0000;

/// The next hop of all replies that return through another node.
pub const PLACEHOLDER_NEIGHBOUR: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0xfe);

/// The placeholder neighbour's MAC, which the bridge replaces with the ingress router's. No
/// endpoint or router may have this MAC.
pub const PLACEHOLDER_MAC: MacAddr = MacAddr([0x02, 0, 0, 0, 0, 0xfe]);

/// The address and the MAC of the placeholder neighbour on a second tunnel port. No endpoint or
/// router may have this MAC.
pub const SECOND_PLACEHOLDER: (Ipv6Addr, MacAddr) =
    (Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0xfd), MacAddr([0xc2, 0, 0, 0, 0, 0xfd]));

/// The `inet` table of a network's namespace. The caller adds the elements of its [virtual
/// addresses](crate::virtual_addresses).
pub fn network(network: &Network<'_>) -> Rules {
    let mut table = Rules::default();
    publish::declare(&mut table, "mesh", KeyKind::Any);
    // `udp length` stands for any big-endian integer of 16 bits: see `Value::Zone`.
    table.map("mesh_zones", "typeof meta mark : udp length");
    for mark in marks(&network.routers).values() {
        // Zone 0 is the default zone. Two routers that share a zone collide only if both see the
        // same client port.
        let zone = Value::Zone(1 + (mark % 0xffff) as u16);
        table.element("mesh_zones", element![*mark => zone]);
    }
    table.share(
        SharedChain::RAW,
        [r#"meta mark != 0 iifname "br0" ct original zone set meta mark map @mesh_zones"#],
    );
    // Save the mark only in the original direction, because replies also come from a router's MAC.
    table.chain(
        "mesh_marks",
        Some("type filter hook prerouting priority mangle"),
        [
            "meta mark 0 ct mark 0 accept",
            r#"iifname "br0" ct direction original meta mark != 0 ct mark set meta mark"#,
            r#"iifname "br0" ct direction original meta mark set 0"#,
            r#"iifname "br0" ct direction reply meta mark set ct mark"#,
            // An invalid or untracked packet keeps its mark, and would loop between the two routers.
            &format!(
                r#"iifname "br0" ct state invalid,untracked meta mark & {MESH_MARK:#x} != 0 drop"#
            ),
        ],
    );
    // Route this router's own ICMP errors about a marked connection like that connection's replies.
    table.chain(
        "mesh_own",
        Some("type route hook output priority mangle"),
        ["ct mark != 0 meta mark set ct mark"],
    );
    if let Some(encrypted) = &network.encrypted_routers {
        select_second_placeholder(&mut table, network, encrypted);
    }
    // Match only traffic that the host has DNATed to the uplink. Traffic routed to the same port of
    // a sandbox is unchanged.
    table.chain(
        "mesh_dnat",
        Some("type nat hook prerouting priority dstnat"),
        [
            r#"iifname "up0" meta nfproto ipv4 fib daddr type local meta l4proto . th dport vmap @mesh_pick4"#,
            r#"iifname "up0" meta nfproto ipv6 fib daddr type local meta l4proto . th dport vmap @mesh_pick6"#,
        ],
    );
    // DNAT the host's own connections to VIPs.
    vip::declare(&mut table);
    table.chain(
        "vip_in",
        Some("type nat hook prerouting priority dstnat"),
        [r#"iifname "up0" ip daddr vmap @vip_pick4"#, r#"iifname "up0" ip6 daddr vmap @vip_pick6"#],
    );
    // Reject traffic to a port without backends. A rejected packet leaves no conntrack entry, so a
    // retry works once a backend exists.
    table.chain(
        "mesh_refuse",
        Some("type filter hook input priority filter"),
        [
            r#"iifname "up0" ct direction original meta l4proto tcp reject with tcp reset"#,
            r#"iifname "up0" ct direction original meta l4proto udp reject with icmpx type port-unreachable"#,
        ],
    );
    // This empty NAT chain makes conntrack resolve a source port clash by remapping the second
    // connection.
    table.chain("mesh_snat", Some("type nat hook postrouting priority srcnat"), [""; 0]);
    table.share(
        SharedChain::FORWARDED,
        ["tcp flags & (syn|rst) == syn tcp option maxseg size set rt mtu"],
    );
    table.share(SharedChain::FORWARDED, [mute_closed()]);
    count::in_network(&mut table);
    missed_nat::declare_in_network(&mut table);
    table.share(SharedChain::FORWARDED, [format!(r#"iifname "up0" {}"#, vip::REFUSE)]);
    let mut slot_cache = SlotCache::default();
    for LocalPort { service, published, family, alias } in local_ports(&network.services) {
        let key = [published.protocol.into(), alias.into()];
        let assignment = slot_cache.for_local_port(service, family, published.mode);
        let picked = Destination { service, target: Some(published.target), family };
        picked.fill(&mut table.elements, "mesh", &key, assignment);
    }
    table
}

/// Gives the replies to `encrypted` routers the bare [`MESH_MARK`] until they have been routed.
fn select_second_placeholder(
    table: &mut Rules,
    network: &Network<'_>,
    encrypted: &BTreeSet<MacAddr>,
) {
    table.set("mesh_encrypted", "type mark");
    for (mac, mark) in marks(&network.routers) {
        if encrypted.contains(&mac) {
            table.element("mesh_encrypted", element![mark]);
        }
    }
    let select = format!("meta mark @mesh_encrypted meta mark set {MESH_MARK:#x}");
    for name in ["mesh_marks", "mesh_own"] {
        table
            .ruleset
            .chains
            .entry(name.into())
            .and_modify(|chain| chain.rules.push(select.clone()));
    }
    table.chain(
        "mesh_routed",
        Some("type filter hook postrouting priority mangle"),
        [format!("meta mark {MESH_MARK:#x} meta mark set ct mark")],
    );
}

/// The `bridge` table of a network's namespace.
pub fn bridge(network: &Network<'_>) -> Rules {
    let mut table = Rules::default();
    let Network { router: own, tunnel, .. } = network;
    table.map("mesh_mark_of", "type ether_addr : mark");
    table.map("mesh_mac_of", "type mark : ether_addr");
    for (mac, mark) in marks(&network.routers) {
        table.element("mesh_mark_of", element![mac => mark]);
        table.element("mesh_mac_of", element![mark => mac]);
    }
    // Runs after the anti-spoofing rules. Unicast IP from a remote router to a sandbox is
    // redirected ("lifted") to the local router.
    let beyond = network.beyond.iter().map(|range| match range {
        IpNet::V4(range) => format!("ip daddr {range} return"),
        IpNet::V6(range) => format!("ip6 daddr {range} return"),
    });
    table.chain(
        "mesh_lift",
        Some("type filter hook prerouting priority -290"),
        beyond.chain([format!(
            r#"iifname "{tunnel}" ether type {{ ip, ip6 }} ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00 ether daddr != {own} meta mark set ether saddr map @mesh_mark_of ether daddr set {own} meta pkttype set host"#
        )]),
    );
    let second = network.encrypted_routers.as_ref().map(|_| SECOND_PLACEHOLDER.1);
    let placeholders = [PLACEHOLDER_MAC].into_iter().chain(second);
    table.chain(
        "mesh_return",
        Some("type filter hook output priority filter"),
        placeholders
            .map(|mac| format!("ether daddr {mac} ether daddr set meta mark map @mesh_mac_of")),
    );
    table
}

/// Assigns each router a mark by hashing its MAC. Conntrack entries store the marks, so they must
/// be stable as routers are added and removed. Only a collision changes one.
pub fn marks(routers: &BTreeSet<MacAddr>) -> BTreeMap<MacAddr, u32> {
    // The bare mark selects the second placeholder.
    let mut taken = BTreeSet::from([MESH_MARK]);
    let mut marks = BTreeMap::new();
    for mac in routers {
        let digest = mac
            .0
            .iter()
            .fold(0x811c_9dc5_u32, |h, b| (h ^ u32::from(*b)).wrapping_mul(0x0100_0193));
        let mut mark = MESH_MARK | digest;
        while !taken.insert(mark) {
            mark = MESH_MARK | mark.wrapping_add(1);
        }
        marks.insert(*mac, mark);
    }
    marks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_differ_and_last_while_others_come_and_go() {
        let all: BTreeSet<MacAddr> =
            (0..2000_u16).map(|i| MacAddr([2, 0x17, 0xc5, 9, (i >> 8) as u8, i as u8])).collect();
        let before = marks(&all);
        assert_eq!(before.values().collect::<BTreeSet<_>>().len(), 2000);
        assert!(before.values().all(|mark| mark & MESH_MARK != 0));
        let some: BTreeSet<MacAddr> = all.into_iter().step_by(2).collect();
        assert!(marks(&some).iter().all(|(mac, mark)| before[mac] == *mark));
    }
}
