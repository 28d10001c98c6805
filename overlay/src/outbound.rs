//! Enforces `allow_to` in a network's router, on the container's own host.
//!
//! A restricted endpoint is identified by its MAC, which anti-spoofing ties to its port. Each packet
//! that it sends out of the network needs one of these, so a removed entry takes effect at once:
//!
//! - It is a reply on an inbound connection.
//! - Its destination is in an address range of the endpoint's list.
//! - Its connection has the conntrack mark of a name that is still listed. The [`learned`] table
//!   sets that mark, and the connection keeps it after the address has expired there.
//!
//! The router's conntrack tells which end opened a connection. For those that predate the list, the
//! agent [copies](crate::kernel::Kernel::copy_flow_directions) that from the host and the sandbox.

pub mod learned;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use nft::{DYNAMIC_SET_SIZE, Elements, Family, Rules, element};
use types::{Hash, MacAddr};

use self::learned::PORT_KEYS;
use crate::build::rules::RESET_MARK;
use crate::intent::{NetworkIntent, ProtocolPort};
use crate::policies::{FAMILIES, MARK_PREFIX, NAME_MARKS, digit, ip, refusals};

/// Address ranges by the port that they are allowed on. `None` stands for all ports and protocols.
pub type Ranges = BTreeMap<Option<ProtocolPort>, Vec<IpNet>>;

/// What the [restricted](NetworkIntent::restricted) endpoints of a network may connect to.
#[derive(Clone, Debug, Default)]
pub struct Allowed {
    /// The endpoints that share each list of ranges. The packets of an endpoint that is missing here
    /// are dropped, so that its clients retry until its list is known. A list without endpoints only
    /// declares its sets, so that a container's start does not replace the table.
    pub ranges: BTreeMap<Ranges, Vec<MacAddr>>,
    /// The [`name_elements`] of each endpoint.
    pub names: Vec<Arc<Elements>>,
    /// The host's addresses, from which its programs can open connections into the network.
    pub host_addresses: Vec<IpAddr>,
}

/// The elements that let an endpoint use the connections with these [marks](learned::mark).
pub fn name_elements(mac: MacAddr, marks: impl Iterator<Item = u32>) -> Elements {
    [("outbound_names".into(), marks.map(|mark| element![mac, mark]).collect())].into()
}

/// Adds the rules and elements to the `tables` of a network's namespace.
pub fn restrict(tables: &mut BTreeMap<Family, Rules>, network: &NetworkIntent, allowed: Allowed) {
    for family in [Family::Inet, Family::Bridge] {
        let rules = tables.entry(family).or_default();
        rules.set("outbound_senders", "type ether_addr");
        for mac in network.restricted.iter().flatten() {
            rules.element("outbound_senders", element![*mac]);
        }
    }
    confine_to_router(tables.entry(Family::Bridge).or_default(), network);
    let rules = tables.entry(Family::Inet).or_default();
    filter(rules, network);
    recognize_replies(rules, network, &allowed.host_addresses);
    deny(rules, network);
    match_ranges(rules, &allowed.ranges);
    rules.shared.extend(allowed.names);
}

/// Looks a destination up in one hash set per prefix length. `nft` 1.0.6 miscompiles a lookup in an
/// interval set with this key.
///
/// A list's number is derived from its content. An edit therefore adds a second list, switches the
/// endpoints to it, and then removes the first. Sets are filled in the order of their names.
fn match_ranges(rules: &mut Rules, lists: &BTreeMap<Ranges, Vec<MacAddr>>) {
    let mut taken = BTreeSet::new();
    let mut lookups = BTreeMap::new();
    for (list, macs) in lists {
        let [a, b, c, d, ..] = *Hash::of(&[format!("{list:?}").as_bytes()]).as_bytes();
        let mut number = u32::from_be_bytes([a, b, c, d]);
        while !taken.insert(number) {
            number = number.wrapping_add(1);
        }
        for (port, range) in
            list.iter().flat_map(|(port, all)| all.iter().map(|range| (*port, range)))
        {
            let first = range.network();
            let ((kind, key, types), element) = match port {
                Some((protocol, port)) => (PORT_KEYS[0], element![number, first, protocol, port]),
                None => (PORT_KEYS[1], element![number, first]),
            };
            let set = format!("outbound_{kind}{}_{}", digit(first), range.prefix_len());
            lookups.entry(set.clone()).or_insert_with(|| {
                rules.set(&set, format!("type mark . ipv{}_addr{types}", digit(first)));
                let destination = format!("{} daddr & {}", ip(first), range.netmask());
                format!("meta mark . {destination}{key} @{set} meta mark set 0 accept")
            });
            if !macs.is_empty() {
                rules.element(set, element);
            }
        }
        for mac in macs {
            rules.element("outbound_ranges_of", element![*mac => number]);
        }
    }
    rules.chain(
        "outbound_ranges",
        None,
        lookups.into_values().chain(["goto outbound_deny".into()]),
    );
}

fn filter(rules: &mut Rules, network: &NetworkIntent) {
    rules.set("outbound_names", "type ether_addr . mark");
    rules.map("outbound_ranges_of", "type ether_addr : mark");
    rules.chain(
        "outbound",
        // This chain runs after the learned table, and before policies use the packet mark.
        Some("type filter hook forward priority -5"),
        [
            r#"iifname "br0" ether saddr @outbound_senders goto outbound_check"#,
            "ct state new tcp flags & syn == 0 ct mark 0 goto outbound_picked_up",
        ],
    );
    let mut check = vec!["ether saddr . ct mark @outbound_names accept".to_string()];
    check.extend(
        subnets(network).map(|(ip, net)| format!(r#"{ip} daddr {net} oifname "br0" accept"#)),
    );
    check.extend([
        "ct state related accept".into(),
        "ct direction reply jump outbound_reply".into(),
        "meta mark set ether saddr map @outbound_ranges_of goto outbound_ranges".into(),
        "drop".into(),
    ]);
    rules.chain("outbound_check", None, check);
}

/// Conntrack reverses the directions of an outbound connection if it first sees a packet of the
/// server. Such a connection must not pass as an inbound one. TCP shows its start. Other protocols
/// do not, but only the host and the routed prefixes can open a flow without a published port.
fn recognize_replies(rules: &mut Rules, network: &NetworkIntent, host_addresses: &[IpAddr]) {
    let uplink = network.uplink.iter().flat_map(|uplink| &uplink.host).map(IpNet::addr);
    for address in uplink.chain(host_addresses.iter().copied()) {
        rules.element(format!("outbound_own_host{}", digit(address)), element![address]);
    }
    let mut picked_up: Vec<_> =
        subnets(network).map(|(ip, net)| format!("{ip} saddr {net} accept")).collect();
    let mut reply = vec!["ct status dnat accept".to_string()];
    reply.extend(network.mesh.map(|mesh| format!("ct mark & {:#x} != 0 accept", mesh.mark)));
    reply.extend(network.mesh.map(|_| format!("ct mark {RESET_MARK:#x} accept")));
    reply.extend(["ct mark != 0 return".into(), "meta l4proto tcp accept".into()]);
    for (ip, address, digit) in FAMILIES {
        let host = format!("outbound_own_host{digit}");
        picked_up.push(format!(r#"iifname "up0" {ip} saddr @{host} accept"#));
        reply.push(format!(r#"oifname "up0" {ip} daddr @{host} accept"#));
        rules.set(host, format!("type {address}"));
    }
    picked_up.push(format!("ct status & dnat == 0 ct mark set {NAME_MARKS:#x}"));
    let routed = network.routes.keys();
    reply.extend(
        routed.map(|net| format!(r#"oifname "br0" {} daddr {net} accept"#, ip(net.addr()))),
    );
    rules.chain("outbound_picked_up", None, picked_up);
    rules.chain("outbound_reply", None, reply);
}

/// Rejects and counts a packet as a policy does.
///
/// The segments of an open connection are dropped for 2 s first, and so is any packet with the mark
/// of a removed name. The keeper gets a changed list after the kernel does, and may yet admit the
/// address under another entry.
fn deny(rules: &mut Rules, network: &NetworkIntent) {
    if network.policies.is_none() {
        rules.ruleset.merge(&refusals());
    }
    for (set, timeout) in [("outbound_paused", "2s"), ("outbound_seen", "5m")] {
        let flags = format!("size {DYNAMIC_SET_SIZE}; flags dynamic,timeout; timeout {timeout}");
        rules.set(set, format!("type inet_service . inet_service; {flags}"));
    }
    let named = format!("ct mark {:#x}-{:#x}", NAME_MARKS + 1, NAME_MARKS | !MARK_PREFIX);
    let open = "tcp flags & syn == 0";
    let ports = "th sport . th dport";
    let pause = format!("add @outbound_seen {{ {ports} }} add @outbound_paused {{ {ports} }}");
    rules.chain(
        "outbound_deny",
        None,
        [
            "ct state invalid drop".into(),
            format!("{open} {ports} @outbound_paused drop"),
            format!("{open} {ports} != @outbound_seen {pause} drop"),
            format!("{named} {ports} @outbound_paused drop"),
            format!("{named} {ports} != @outbound_seen {pause} drop"),
            "goto policy_refuse".into(),
        ],
    );
}

/// The bridge rules that make the router see all external traffic of restricted endpoints.
fn confine_to_router(rules: &mut Rules, network: &NetworkIntent) {
    let own = network.router_mac;
    let mut entry = vec![
        format!("ether daddr {own} accept"),
        "ether type != { ip, ip6 } accept".into(),
        "ether saddr @outbound_senders jump outbound_next_hop".into(),
    ];
    // An egress host or a gateway endpoint sends replies straight to the client.
    if network.egress.is_some() || !network.routes.is_empty() {
        entry.push("ip6 saddr fe80::/10 accept".into());
        entry.extend(subnets(network).map(|(ip, net)| {
            format!(
                "ether daddr @outbound_senders ether type {ip} {ip} saddr != {net} {ip} daddr {net} ether daddr set {own} meta pkttype set host"
            )
        }));
    }
    // This chain runs after the redirects of the routing mesh and of policies.
    rules.chain("outbound", Some("type filter hook prerouting priority -284"), entry);
    // A container with `NET_ADMIN` or `NET_RAW` can address a neighbour or another host's router.
    let on_link = subnets(network).map(|(ip, net)| format!("{ip} daddr {net} return"));
    let rest = [
        "ip daddr 224.0.0.0/4 return",
        "ip daddr 255.255.255.255 return",
        "ip6 daddr fe80::/10 return",
        "ip6 daddr ff00::/8 return",
        "counter name refused_by_policy drop",
    ];
    rules.ruleset.counters.insert("refused_by_policy".into());
    rules.chain("outbound_next_hop", None, on_link.chain(rest.map(String::from)));
}

/// The network's subnets, each with its `nft` payload keyword.
fn subnets(network: &NetworkIntent) -> impl Iterator<Item = (&'static str, IpNet)> {
    network.gateways.iter().map(|gateway| (ip(gateway.addr()), gateway.trunc()))
}
