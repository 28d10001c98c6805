//! Enforces network policies with nftables.
//!
//! A bridge has no connection tracking. Traffic to or from an isolated endpoint is therefore
//! redirected ("lifted") to the network's router and filtered there. It then leaves the host with
//! its original source MAC. Both hosts of a connection do this independently.
//!
//! ```text
//!   client's host                                  isolated endpoint's host
//!   port -- lifted -- router, checked -- vx0 ~~~~> vx0 -- lifted -- router, checked -- port
//! ```
//!
//! Every packet, in both directions, is checked against the current policies, so a revoked
//! connection stops at once. The cost is a few set lookups, regardless of the number of policies.
//!
//! The direction of a connection that started before its server was isolated is unknown. Such a
//! connection continues if a policy allows either direction. In that check, only ephemeral ports
//! count as client ports, because a sender chooses its source port and could otherwise keep or
//! revive a connection that no policy allows. [`crate::high_ports`] covers two ephemeral ports.

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use nft::{Chain, DYNAMIC_SET_SIZE, Rules, Ruleset, Set, Value, add_element, element};
use types::{MacAddr, link_local};

use crate::intent::NetworkIntent;
pub use crate::intent::{AllowRule, Policies, ProtocolPort};
use crate::names::port_name;

/// The conntrack mark of a connection that predates tracking and was first seen from the server, so
/// that its directions are reversed.
pub(crate) const TURNED: u32 = 1;

/// The base of the conntrack marks of `allow_to` names. No name has this mark itself.
pub(crate) const NAME_MARKS: u32 = 0x1000_0000;
/// The bits that distinguish those marks from the ones of the routing mesh and of egress hosts.
pub(crate) const MARK_PREFIX: u32 = 0xf000_0000;

/// The first ephemeral port in Linux's default `ip_local_port_range`.
pub(crate) const CLIENTS: u16 = 32_768;

/// The dynamic sets (IPv4, IPv6) that count denied packets by `CLIENT . SERVER . PROTOCOL . PORT`.
pub const REFUSED: [&str; 2] = ["policy_refused4", "policy_refused6"];

/// The sets in the bridge table that record the connections of local endpoints, with the same key
/// as [`REFUSED`].
///
/// For connectionless traffic between two high ports or two low ports the client is unknown, so
/// both directions are recorded.
pub const SEEN: [&str; 2] = ["policy_seen4", "policy_seen6"];

/// How long an element of `REFUSED` or `SEEN` remains after its last packet, in whole hours.
pub(crate) const FLOWS_TIMEOUT: Duration = Duration::from_secs(3600);

/// ICMP and ICMPv6 echo requests (types 8 and 128). The type and code occupy the position of the
/// source port.
const PINGS: [(Value, u16); 2] = [(Value::Protocol(1), 8 << 8), (Value::Protocol(58), 128 << 8)];

/// For each IP family: the `nft` payload keyword, the address type, and the suffix of set names.
pub(crate) const FAMILIES: [(&str, &str, &str); 2] =
    [("ip", "ipv4_addr", "4"), ("ip6", "ipv6_addr", "6")];

/// The `inet` rules with which the network's router enforces policies.
pub(crate) fn routed(network: &NetworkIntent, policies: &Policies) -> Rules {
    let mut rules = Rules { ruleset: checks(network), ..Rules::default() };
    for (mac, group) in &policies.isolated {
        // Put the endpoint's link-local address in the group too, so that the address is not
        // treated as open.
        for address in addresses(network, *mac).into_iter().chain([link_local(*mac).into()]) {
            rules.element(format!("policy_group{}", digit(address)), element![address => *group]);
        }
    }
    let here = network.endpoints.values().flat_map(|e| e.addresses.iter().map(IpNet::addr));
    let elsewhere = network.remotes.values().flat_map(|remote| remote.addresses.iter().copied());
    for address in here.chain(elsewhere) {
        rules.element(format!("policy_self{}", digit(address)), element![address, address]);
    }
    for allowed in &policies.allowed {
        match *allowed {
            AllowRule::Host(group, from) => {
                rules.element(format!("policy_hosts{}", digit(from)), element![group, from]);
            }
            AllowRule::Port(group, from, (protocol, port)) => {
                let set = format!("policy_ports{}", digit(from));
                let (icmp, echo) = PINGS[usize::from(from.is_ipv6())].clone();
                rules.element(&set, element![group, from, protocol, port]);
                rules.element(set, element![group, from, icmp, echo]);
            }
            AllowRule::Mesh(group, (protocol, port)) => {
                rules.element("policy_forwarded", element![group, protocol, port]);
            }
            AllowRule::AnySource(group, (protocol, port)) => {
                for (protocol, port) in [(protocol.into(), port)].into_iter().chain(PINGS) {
                    rules.element("policy_anybody", element![group, protocol, port]);
                }
            }
        }
    }
    rules
}

/// The bridge rules that redirect the traffic of isolated endpoints to the router.
pub(crate) fn bridged(network: &NetworkIntent, policies: &Policies) -> Rules {
    let mut rules = Rules { ruleset: lifts(network), ..Rules::default() };
    if policies.record_connections {
        rules.ruleset.merge(&watch(network));
    }
    let elements = &mut rules.elements;
    for router in network.egress.iter().flat_map(|egress| [egress.ipv4, egress.ipv6]).flatten() {
        add_element(elements, "policy_egress", element![router]);
    }
    for mac in policies.isolated.keys() {
        add_element(elements, "policy_closed", element![*mac]);
        if network.endpoints.values().any(|endpoint| endpoint.mac == *mac) {
            add_element(elements, "policy_ports", element![&*port_name(*mac)]);
        }
    }
    for endpoint in network.endpoints.values() {
        for address in endpoint.addresses.iter().map(IpNet::addr) {
            let map = format!("policy_mac{}", digit(address));
            add_element(elements, map, element![address => endpoint.mac]);
        }
    }
    for (mac, remote) in &network.remotes {
        for address in &remote.addresses {
            let mac_and_address = element![*mac, *address];
            add_element(elements, format!("policy_station{}", digit(*address)), mac_and_address);
        }
    }
    rules
}

fn checks(network: &NetworkIntent) -> Ruleset {
    let mut rules = refusals();
    let mut set = |name: String, set| rules.sets.insert(name, set);
    for name in ["policy_anybody", "policy_forwarded"] {
        set(name.into(), Set::from_spec("type mark . inet_proto . inet_service"));
    }
    for (_, address, digit) in FAMILIES {
        set(format!("policy_group{digit}"), Set::map(format!("type {address} : mark")));
        set(format!("policy_hosts{digit}"), Set::from_spec(format!("type mark . {address}")));
        let ports = format!("type mark . {address} . inet_proto . inet_service");
        set(format!("policy_ports{digit}"), Set::from_spec(ports));
        set(format!("policy_self{digit}"), Set::from_spec(format!("type {address} . {address}")));
    }
    let mut chain = |name: &str, chain| rules.chains.insert(name.into(), chain);
    chain(
        "policy_forward",
        Chain::base(
            "type filter hook forward priority filter",
            [r#"iifname "br0" oifname "br0" goto policy_way"#],
        ),
    );
    // A connection with a mesh mark arrived through another host's published port, so its source
    // address cannot be verified.
    let mesh = network.mesh.map(|mesh| format!("ct mark & {0:#x} == {0:#x}", mesh.mark));
    let errors_first = ["ct state related goto policy_error".to_string()];
    let outside = mesh.iter().map(|mesh| format!("{mesh} goto policy_mesh"));
    let mut way = vec![
        // A SYN always comes from the client, whichever direction conntrack assigns to it.
        "tcp flags & (syn | ack) == syn goto policy_ask".to_string(),
        "ct state new meta l4proto tcp goto policy_begun".into(),
        "ct mark 0 ct direction original goto policy_ask".into(),
        "ct mark 0 ct direction reply goto policy_answer".into(),
        format!("ct mark {TURNED} ct direction original goto policy_answer"),
        format!("ct mark {TURNED} ct direction reply goto policy_ask"),
        // The packet belongs to no tracked connection. With the mesh's mark, its source address has
        // not been verified.
        "meta mark 0 meta l4proto tcp jump policy_untracked".into(),
        "counter name refused_by_policy drop".into(),
    ];
    if network.egress.is_some() {
        // An outbound connection can have the mark of an `allow_to` name.
        let named = format!("ct mark & {MARK_PREFIX:#x} == {NAME_MARKS:#x} ct direction");
        let rules = ["original goto policy_ask", "reply goto policy_answer"];
        way.splice(4..4, rules.map(|rule| format!("{named} {rule}")));
    }
    chain("policy_way", Chain::jumped_to(errors_first.into_iter().chain(outside).chain(way)));
    // The connection predates tracking, so its direction is unknown. It continues only if a policy
    // allows either direction.
    let mut begun = mark("daddr");
    begun.push(format!("tcp sport >= {CLIENTS} jump policy_begun_ask"));
    begun.extend(mark("saddr"));
    begun.push(format!("tcp dport >= {CLIENTS} jump policy_begun_answer"));
    begun.push("goto policy_reject".into());
    chain("policy_begun", Chain::jumped_to(begun));
    // Conntrack picks a connection up only at a plain ACK. The first segment that it sees of a
    // connection from the fast path can also be a SYN-ACK, a FIN or a reset.
    let mut untracked = mark("daddr");
    untracked.push(format!("tcp sport >= {CLIENTS} jump policy_begun_ask"));
    untracked.extend(mark("saddr"));
    untracked.push(format!("tcp dport < {CLIENTS} return"));
    untracked.extend(allowed("daddr", "sport", "accept"));
    chain("policy_untracked", Chain::jumped_to(untracked));
    chain("policy_begun_ask", Chain::jumped_to(allowed("saddr", "dport", "accept")));
    let turned = format!("ct mark set {TURNED} accept");
    chain("policy_begun_answer", Chain::jumped_to(allowed("daddr", "sport", &turned)));
    // ICMP errors must come from one end of the connection or from an external router. The local
    // router's errors do not pass this chain.
    let mut errors = Vec::new();
    for (mesh, gateway) in
        mesh.iter().flat_map(|mesh| network.gateways.iter().map(move |g| (mesh, g)))
    {
        errors.push(format!("{mesh} {} saddr != {} accept", ip(gateway.addr()), gateway.trunc()));
    }
    // Accept errors from outside the network about a connection that left through an egress host.
    for gateway in network.gateways.iter().filter(|_| network.egress.is_some()) {
        let ip = ip(gateway.addr());
        let net = gateway.trunc();
        errors.push(format!("{ip} saddr != {net} ct original {ip} daddr != {net} accept"));
    }
    for (ip, _, digit) in FAMILIES {
        for end in ["saddr", "daddr"] {
            let own = format!("{ip} saddr . ct original {ip} {end} @policy_self{digit}");
            errors.push(format!("{own} accept"));
        }
    }
    errors.push("counter name refused_by_policy drop".into());
    chain("policy_error", Chain::jumped_to(errors));
    if network.mesh.is_some() {
        let mut from_outside = vec!["ct direction reply accept".to_string()];
        from_outside.extend(group("daddr"));
        let is_in = |set| format!("meta mark . meta l4proto . th dport @{set} accept");
        from_outside.extend(["policy_anybody", "policy_forwarded"].map(is_in));
        from_outside.push("goto policy_refuse".into());
        chain("policy_mesh", Chain::jumped_to(from_outside));
    }
    let mut ask = group("daddr");
    ask.extend(allowed("saddr", "dport", "accept"));
    // The ICMP type and code occupy the position of the source port.
    ask.push("meta l4proto { icmp, ipv6-icmp } jump policy_ping".into());
    ask.push("goto policy_refuse".into());
    chain("policy_ask", Chain::jumped_to(ask));
    chain("policy_ping", Chain::jumped_to(allowed("saddr", "sport", "accept")));
    let mut answer = group("saddr");
    answer.push("meta l4proto { icmp, ipv6-icmp } accept".into());
    answer.extend(allowed("daddr", "sport", "accept"));
    answer.push("goto policy_reject".into());
    chain("policy_answer", Chain::jumped_to(answer));
    rules
}

/// The chains `policy_reject`, and `policy_refuse`, which also counts the packet.
pub(crate) fn refusals() -> Ruleset {
    let mut rules = Ruleset::default();
    rules.counters.insert("refused_by_policy".into());
    for (_, address, digit) in FAMILIES {
        rules.sets.insert(format!("policy_refused{digit}"), flow_set(address));
        rules.sets.insert(format!("policy_told{digit}"), senders(address));
    }
    let mut chain = |name: &str, chain| rules.chains.insert(name.into(), chain);
    let mut refuse = vec!["counter name refused_by_policy".to_string()];
    for ((ip, _, digit), (ping, _)) in FAMILIES.iter().zip(PINGS) {
        // The per-source limit keeps a port scan from filling the set.
        refuse.push(format!(
            "update @policy_told{digit} {{ {ip} saddr limit rate over 60/minute burst 600 packets }} goto policy_reject"
        ));
        let count = |port| {
            format!(
                "update @policy_refused{digit} {{ {ip} saddr . {ip} daddr . meta l4proto . th {port} counter }}"
            )
        };
        refuse.push(format!("meta l4proto {ping} {} goto policy_reject", count("sport")));
        refuse.push(count("dport"));
    }
    refuse.push("goto policy_reject".into());
    chain("policy_refuse", Chain::jumped_to(refuse));
    chain(
        "policy_reject",
        // TCP gets a reset, because a client ignores an ICMP error that arrives while it is still
        // sending its SYN.
        Chain::jumped_to([
            "meta l4proto tcp reject with tcp reset",
            "reject with icmpx type admin-prohibited",
        ]),
    );
    // The load balancer drops a backend's resets so that the client retries. A non-zero window
    // exempts a denial from that. Receivers ignore the window of a reset.
    chain(
        "policy_resets",
        Chain::base(
            "type filter hook output priority mangle",
            ["tcp flags & rst != 0 tcp window set 1"],
        ),
    );
    rules
}

/// Sets the packet mark to the server's group number, or to 0 if the server is not isolated.
fn mark(server: &str) -> Vec<String> {
    let mut rules = vec!["meta mark set 0".to_string()];
    for (ip, _, digit) in FAMILIES {
        rules.push(format!("meta mark set {ip} {server} map @policy_group{digit}"));
    }
    rules
}

/// As [`mark`], and accepts the packet if the server is not isolated.
fn group(server: &str) -> Vec<String> {
    let mut rules = mark(server);
    rules.push("meta mark 0 accept".into());
    rules
}

/// The rules that apply `pass` if a policy allows this client to reach the marked group.
fn allowed(client: &str, port: &str, pass: &str) -> Vec<String> {
    let mut rules = Vec::new();
    for (ip, _, digit) in FAMILIES {
        rules.push(format!(
            "meta mark . {ip} {client} . meta l4proto . th {port} @policy_ports{digit} {pass}"
        ));
        rules.push(format!("meta mark . {ip} {client} @policy_hosts{digit} {pass}"));
    }
    rules.push(format!("meta mark . meta l4proto . th {port} @policy_anybody {pass}"));
    rules
}

fn lifts(network: &NetworkIntent) -> Ruleset {
    let own = network.router_mac;
    let tunnel = network.tunnel_pattern();
    let mut rules = Ruleset::default();
    rules.counters.insert("forged_source".into());
    let mut set = |name: String, set| rules.sets.insert(name, set);
    set("policy_closed".into(), Set::from_spec("type ether_addr"));
    set("policy_ports".into(), Set::from_spec("type ifname"));
    for (_, address, digit) in FAMILIES {
        set(format!("policy_mac{digit}"), Set::map(format!("type {address} : ether_addr")));
        set(
            format!("policy_station{digit}"),
            Set::from_spec(format!("type ether_addr . {address}")),
        );
    }
    let mut lift = vec!["ether type != { ip, ip6 } accept".to_string()];
    for gateway in &network.gateways {
        let ip = ip(gateway.addr());
        let net = gateway.trunc();
        let gateway = gateway.addr();
        // Other hosts may route into the network through this router only with mesh traffic, which
        // has a mark.
        lift.push(format!(
            r#"iifname "{tunnel}" ether daddr {own} meta mark 0 {ip} daddr {net} {ip} daddr != {gateway} counter name forged_source drop"#
        ));
    }
    if network.egress.is_some() {
        set("policy_egress".into(), Set::from_spec("type ether_addr"));
        // Outbound connections pass through this router, so its connection tracking must see their
        // replies too.
        lift.extend(network.gateways.iter().map(|gateway| {
            let ip = ip(gateway.addr());
            let net = gateway.trunc();
            format!(
                r#"iifname "{tunnel}" ether saddr @policy_egress ether type {ip} {ip} saddr != {net} {ip} daddr {net} ether daddr set {own} meta pkttype set host"#
            )
        }));
    }
    lift.extend([
        format!("ether daddr {own} accept"),
        "ether daddr & 01:00:00:00:00:00 != 00:00:00:00:00:00 accept".into(),
        format!("{NEIGHBOURS} accept"),
        "ether daddr @policy_closed goto policy_lifted".into(),
        "ether saddr @policy_closed goto policy_lifted".into(),
    ]);
    let mut lifted = Vec::new();
    for (ip, _, digit) in FAMILIES {
        // A remote host can forge source addresses. Accept an address only with its endpoint's MAC,
        // which is already tied to that host.
        lifted.push(format!(
            r#"iifname "{tunnel}" ether type {ip} ether saddr . {ip} saddr != @policy_station{digit} counter name forged_source drop"#
        ));
    }
    lifted.push(format!("ether daddr set {own} meta pkttype set host"));
    let restore = FAMILIES.map(|(ip, _, digit)| {
        format!("ether type {ip} ether saddr set {ip} saddr map @policy_mac{digit}")
    });
    // The VXLAN device would pass a group's mark to the host's policy routing.
    let unmark = "meta mark & 0x80000000 == 0 meta mark set 0".to_string();
    let restore = restore.into_iter().chain([unmark]);
    let mut chain = |name: &str, chain| rules.chains.insert(name.into(), chain);
    // This chain runs after the anti-spoofing rules and the routing mesh's redirect.
    chain("policy_lift", Chain::base("type filter hook prerouting priority -285", lift));
    chain("policy_lifted", Chain::jumped_to(lifted));
    chain("policy_restore", Chain::base("type filter hook output priority filter", restore));
    // Valid IP traffic to an isolated endpoint is routed. Anything still bridged has a multicast or
    // broadcast MAC, and is dropped.
    let bridged = [
        "ether type != { ip, ip6 } accept".to_string(),
        format!("{NEIGHBOURS} accept"),
        "oifname @policy_ports drop".into(),
    ];
    chain("policy_bridged", Chain::base("type filter hook forward priority filter", bridged));
    rules
}

/// The rules that record the connections of local endpoints, before they are forwarded.
fn watch(network: &NetworkIntent) -> Ruleset {
    let mut rules = Ruleset::default();
    let mut watch = vec![
        format!(r#"iifname "{}" accept"#, network.tunnel_pattern()),
        format!("ether daddr {} accept", network.router_mac),
        "ether daddr & 01:00:00:00:00:00 != 00:00:00:00:00:00 accept".into(),
        "meta l4proto != { tcp, udp, sctp } accept".into(),
        // Without a SYN, assume that the side with the ephemeral port is the client.
        format!("tcp flags & (syn | ack) != syn tcp sport < {CLIENTS} accept"),
        format!("tcp flags & (syn | ack) != syn tcp dport >= {CLIENTS} accept"),
        format!("udp sport < {CLIENTS} udp dport >= {CLIENTS} accept"),
    ];
    for (ip, address, digit) in FAMILIES {
        let flow = format!("{ip} saddr . {ip} daddr . meta l4proto . th dport");
        watch.push(format!("{flow} @policy_seen{digit} accept"));
        // The per-source limit keeps a port scan from filling the set.
        watch.push(format!(
            "update @policy_news{digit} {{ {ip} saddr limit rate over 60/minute burst 600 packets }} accept"
        ));
        watch.push(format!("update @policy_seen{digit} {{ {flow} counter }}"));
        rules.sets.insert(format!("policy_seen{digit}"), flow_set(address));
        rules.sets.insert(format!("policy_news{digit}"), senders(address));
    }
    let watch = Chain::base("type filter hook prerouting priority -286", watch);
    rules.chains.insert("policy_watch".into(), watch);
    rules
}

/// A dynamic set keyed by `CLIENT . SERVER . PROTOCOL . PORT`.
fn flow_set(address: &str) -> Set {
    let hours = FLOWS_TIMEOUT.as_secs() / 3600;
    Set::from_spec(format!(
        "type {address} . {address} . inet_proto . inet_service; size {DYNAMIC_SET_SIZE}; flags dynamic,timeout; timeout {hours}h; counter"
    ))
}

/// A dynamic set of source addresses, each with a rate limiter.
fn senders(address: &str) -> Set {
    Set::from_spec(format!(
        "type {address}; size {DYNAMIC_SET_SIZE}; flags dynamic,timeout; timeout 1h"
    ))
}

/// Matches IPv6 neighbour discovery.
const NEIGHBOURS: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }";

pub(crate) fn addresses(network: &NetworkIntent, mac: MacAddr) -> Vec<IpAddr> {
    let here = network.endpoints.values().find(|endpoint| endpoint.mac == mac);
    match (here, network.remotes.get(&mac)) {
        (Some(endpoint), _) => endpoint.addresses.iter().map(IpNet::addr).collect(),
        (None, Some(remote)) => remote.addresses.clone(),
        (None, None) => Vec::new(),
    }
}

pub(crate) fn ip(address: IpAddr) -> &'static str {
    FAMILIES[usize::from(address.is_ipv6())].0
}

pub(crate) fn digit(address: IpAddr) -> &'static str {
    FAMILIES[usize::from(address.is_ipv6())].2
}
