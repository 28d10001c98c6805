//! The built-in nftables rules: anti-spoofing for tunnels and sandbox ports, network isolation,
//! masquerading, and the multicast rate limit.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use nft::{Chain, DYNAMIC_SET_SIZE, Rules, Ruleset, Set, SharedChain};
use types::{MacAddr, link_local};

use super::mac_hosts;
use crate::intent::{Ports, Underlay};
use crate::names::LINK_GROUP;
use crate::policies;

/// The ephemeral source ports of outbound connections.
const FREE_PORTS: &str = "32768-65535";

/// Marks the segment with which a router or a host makes the server of a dead connection respond, and
/// that segment's conntrack entry.
pub(crate) const RESET_MARK: u32 = 0x2f75_0000;

/// The target address of neighbour discovery. It follows the ICMPv6 header and 4 bytes of flags.
const ND_TARGET: &str = "@th,64,128";

/// Matches a VXLAN packet with IPv6 from a link-local address, as in a tunnel probe. A host that
/// joins a network probes its peers until they accept its MAC, so those drops are not counted.
const TUNNEL_PROBE: &str = "@th,224,16 0x86dd @th,304,16 0xfe80";

/// The host's rules, including anti-spoofing for the VXLAN sockets. Encrypted VXLAN travels only
/// inside WireGuard, so its port is blocked in both directions. The rules match the port because
/// IPv6 fragments can evade a match on the VNI.
pub(crate) fn host(underlay: &Underlay) -> Ruleset {
    let Underlay { gossip_port: gossip, ports: Ports { vxlan, wireguard, encrypted }, .. } =
        underlay;
    let g = LINK_GROUP;
    let mut rules = ruleset(
        &[
            ("members4", "type ipv4_addr"),
            ("members6", "type ipv6_addr"),
            ("vpn_links4", "type ipv4_addr . ifname"),
            ("vpn_links6", "type ipv6_addr . ifname"),
            ("vpn_peers4", "type ipv4_addr"),
            ("vpn_peers6", "type ipv6_addr"),
        ],
        &[
            "not_a_member",
            "foreign_mac",
            "encrypted_in_clear",
            "between_networks",
            "from_outside",
            "forged_tunnel",
            "outside_vpn",
        ],
        [
            (
                "input",
                Chain::base(
                    "type filter hook input priority -500",
                    [
                        format!("udp dport {vxlan} goto check_vxlan_source"),
                        format!("udp dport {encrypted} counter name encrypted_in_clear drop"),
                    ],
                ),
            ),
            (
                "check_vxlan_source",
                Chain::jumped_to([
                    // Drop VXLAN from uplinks regardless of its source, because an endpoint that
                    // routes prefixes may use any source address.
                    format!("iifgroup {g} counter name forged_tunnel drop"),
                    mac_hosts::if_valid(4, "return"),
                    mac_hosts::if_valid(6, "return"),
                    "ip saddr != @members4 counter name not_a_member drop".into(),
                    "ip6 saddr != @members6 counter name not_a_member drop".into(),
                    format!("{TUNNEL_PROBE} drop"),
                    "counter name foreign_mac drop".into(),
                ]),
            ),
            (
                "output",
                Chain::base(
                    "type filter hook output priority -500",
                    [
                        format!("udp dport {vxlan} notrack goto check_vxlan_sender"),
                        // NAT may map a peer's gossip or WireGuard to a port that is blocked here.
                        // This exception applies only to root's sockets.
                        format!(
                            "udp sport {{ {gossip}, {wireguard} }} notrack meta skuid 0 accept"
                        ),
                        format!("udp dport {encrypted} udp sport != {wireguard} goto cleartext"),
                    ],
                ),
            ),
            (
                "cleartext",
                // `overlayd doctor` tests this chain on the loopback device, which is not counted.
                Chain::jumped_to([r#"oifname != "lo" counter name encrypted_in_clear"#, "drop"]),
            ),
            (
                "check_vxlan_sender",
                Chain::jumped_to([
                    format!("meta skuid 0 udp sport {{ {gossip}, {wireguard} }} accept"),
                    // The kernel's VXLAN packets have no socket owner. A packet with one is from a
                    // local process impersonating this host.
                    "meta skuid >= 0 counter name forged_tunnel drop".into(),
                    // While a VPN is down, the default route matches its peers.
                    "ip daddr @vpn_peers4 ip daddr . oifname != @vpn_links4 counter name outside_vpn drop".into(),
                    "ip6 daddr @vpn_peers6 ip6 daddr . oifname != @vpn_links6 counter name outside_vpn drop".into(),
                ]),
            ),
            (
                "forward",
                Chain::base(
                    "type filter hook forward priority filter",
                    [
                        format!("iifgroup {g} goto from_network"),
                        format!("oifgroup {g} goto to_network"),
                    ],
                ),
            ),
            (
                "to_network",
                // Forwarding is enabled only for published ports, and for outbound traffic and its
                // replies. Untracked packets have no status.
                Chain::jumped_to([
                    "ct state established,related accept",
                    "ct status dnat accept",
                    "counter name from_outside drop",
                ]),
            ),
            (
                "from_network",
                Chain::jumped_to([
                    // Drop VXLAN from workloads. After masquerading, it would appear to come from a
                    // member.
                    format!("udp dport {{ {vxlan}, {encrypted} }} counter name forged_tunnel drop"),
                    reject_marked_response(),
                    format!("oifgroup {g} goto to_other_network"),
                    "ct direction reply accept".into(),
                    "ct status & (confirmed | snat) != confirmed accept".into(),
                    // The reply of a published port whose conntrack entry was lost.
                    "ct state untracked fib saddr type local accept".into(),
                    // NAT skips a packet without a conntrack entry, and a connection that began
                    // while this table was missing. Either would leave with the workload's address.
                    // A late FIN is ordinary, so the drop is not counted.
                    "drop".into(),
                ]),
            ),
            (
                "to_other_network",
                Chain::jumped_to(["ct status dnat accept", "counter name between_networks drop"]),
            ),
            (
                SharedChain::RAW.name,
                Chain::base(
                    SharedChain::RAW.hook,
                    [format!("meta l4proto udp iifgroup != {g} goto untracked_in")],
                ),
            ),
            (
                "untracked_in",
                Chain::jumped_to([
                    format!("udp dport {vxlan} notrack accept"),
                    format!("udp dport {encrypted} notrack accept"),
                    // Do not track gossip and WireGuard to this host, or a workload masqueraded to
                    // one of their ports would receive the peers' traffic. Traffic forwarded to a
                    // cluster behind this host is still tracked.
                    format!("udp dport {{ {gossip}, {wireguard} }} fib daddr type local notrack"),
                ]),
            ),
            (
                "reset_out",
                // The segment must keep its source, which a later chain might translate.
                Chain::base(
                    "type nat hook postrouting priority srcnat - 1",
                    [
                        format!("meta nfproto ipv4 {} snat ip to ip saddr", save_reset_mark()),
                        format!("meta nfproto ipv6 {} snat ip6 to ip6 saddr", save_reset_mark()),
                    ],
                ),
            ),
            (
                "postrouting",
                Chain::base("type nat hook postrouting priority srcnat", masquerade(underlay)),
            ),
        ],
    );
    mac_hosts::declare(&mut rules);
    if let Some(trusted) = &underlay.trusted {
        confine_vxlan(&mut rules, trusted);
    }
    rules
}

/// The source NAT of outbound traffic. It replaces source ports, because a workload that kept one
/// could receive the traffic of a host server on that port.
fn masquerade(underlay: &Underlay) -> Vec<String> {
    let outbound = format!("iifgroup {LINK_GROUP} oifgroup != {LINK_GROUP}");
    let mut rules = Vec::new();
    if let Some(ports) = &underlay.privileged_ports {
        let (first, last) = (ports.start(), ports.end());
        let ports = if first == last { first.to_string() } else { format!("{first}-{last}") };
        rules.push(format!("{outbound} tcp sport < 1024 masquerade to :{ports} fully-random"));
    }
    rules.push(format!("{outbound} meta l4proto {{ tcp, udp }} masquerade to :{FREE_PORTS}"));
    rules.push(format!("{outbound} masquerade"));
    rules
}

/// Drops plain VXLAN with an untrusted outer address, in both directions. While a private link is
/// down, the default route would send its frames from a public address, or through a public interface.
fn confine_vxlan(rules: &mut Ruleset, trusted: &[IpNet]) {
    // Old versions of `nft` reject overlapping ranges.
    let trusted = IpNet::aggregate(&trusted.to_vec());
    let mut checks = Vec::new();
    for (ip, version) in [("ip", 4), ("ip6", 6)] {
        let ranges = trusted.iter().filter(|range| policies::ip(range.addr()) == ip);
        let ranges = match ranges.map(IpNet::to_string).collect::<Vec<_>>().as_slice() {
            [] => continue,
            // Versions of `nft` compile a set of one range differently.
            [only] => only.clone(),
            several => format!("{{ {} }}", several.join(", ")),
        };
        checks.push(format!(
            "meta nfproto ipv{version} {ip} saddr {ranges} {ip} daddr {ranges} return"
        ));
    }
    checks.push("counter name untrusted_address drop".into());
    rules.counters.insert("untrusted_address".into());
    rules.chains.insert("check_vxlan_trust".into(), Chain::jumped_to(checks));
    let jump = "jump check_vxlan_trust".to_owned();
    // The source chain returns at the first valid match, so the check follows only its first rule.
    rules
        .chains
        .entry("check_vxlan_source".into())
        .and_modify(|chain| chain.rules.insert(1, jump.clone()));
    let mut sender = vec![jump];
    rules.counters.insert("untrusted_link".into());
    rules.sets.insert("untrusted_links".into(), Set::from_spec("type ifname"));
    for (ip, version) in [("ip", 4), ("ip6", 6)] {
        let peers = format!("trusted_peers{version}");
        sender.push(format!(
            "{ip} daddr @{peers} oifname @untrusted_links counter name untrusted_link drop"
        ));
        rules.sets.insert(peers, Set::from_spec(format!("type ipv{version}_addr")));
    }
    rules.chains.entry("check_vxlan_sender".into()).and_modify(|chain| chain.rules.extend(sender));
}

/// Anti-spoofing rules for encrypted VXLAN, in the WireGuard namespace. WireGuard ties each source
/// address to a host, and these rules tie inner MACs to that address. Of a fragmented packet, only
/// the first fragment shows the MAC.
pub(crate) fn sealed(ports: &Ports) -> Ruleset {
    let port = ports.encrypted;
    let input = Chain::base(
        "type filter hook input priority -500",
        [
            format!("udp dport {port} {}", mac_hosts::if_valid(6, "accept")),
            format!("udp dport {port} {TUNNEL_PROBE} drop"),
            "counter name foreign_mac drop".into(),
        ],
    );
    let mut rules = ruleset(&[], &["foreign_mac"], [("input", input)]);
    mac_hosts::declare(&mut rules);
    rules
}

/// Makes a router reset the server that responds to a segment with [`RESET_MARK`]. These rules turn
/// conntrack on, so only a router that does NAT has them.
pub(crate) fn server_resets() -> Rules {
    let mut rules = Rules::default();
    rules.chain("reset_out", Some("type filter hook output priority filter"), [save_reset_mark()]);
    rules.share(SharedChain::FORWARDED, [reject_marked_response()]);
    rules
}

fn save_reset_mark() -> String {
    format!("meta mark {RESET_MARK:#x} ct mark set {RESET_MARK:#x} meta mark set 0")
}

fn reject_marked_response() -> String {
    format!("ct mark {RESET_MARK:#x} meta l4proto tcp reject with tcp reset")
}

/// The rules of a network's router. Only replies may leave an internal network.
pub(crate) fn network(router: MacAddr, internal: bool) -> Ruleset {
    // Replies are routed back out of the same bridge on purpose. Drop the resulting ICMPv6
    // redirects without counting them.
    let redirects =
        Chain::base("type filter hook output priority filter", ["icmpv6 type nd-redirect drop"]);
    // Exempt the router's link-local address from conntrack, because hosts probe each other there.
    // A full conntrack table would drop tracked probes, and a healthy host would look unreachable.
    let untracked = |hook: &str, field: &str| {
        let rule = format!("ip6 {field} {} notrack", link_local(router));
        Chain::base(format!("type filter hook {hook} priority raw"), [rule])
    };
    let chains = [
        ("output", redirects),
        (SharedChain::RAW.name, untracked("prerouting", "daddr")),
        ("untracked_out", untracked("output", "saddr")),
    ];
    let mut rules = ruleset(&[], &[], chains);
    if internal {
        let out = Chain::base(
            "type filter hook forward priority filter",
            [
                // Untracked packets have no direction and do not match.
                r#"oifname "up0" ct direction reply accept"#,
                r#"oifname "up0" counter name leaves_internal reject with icmpx type admin-prohibited"#,
            ],
        );
        rules.counters.insert("leaves_internal".into());
        rules.chains.insert("forward".into(), out);
    }
    rules
}

/// Confines routed prefixes to their gateway endpoint: their traffic does not leave through the
/// uplink, and does not loop back to that endpoint.
pub(crate) fn routed_prefixes(routes: &BTreeMap<IpNet, Option<IpAddr>>) -> Ruleset {
    let rules = routes.iter().flat_map(|(range, via)| {
        let family = if range.addr().is_ipv4() { "ip" } else { "ip6" };
        let sent_on = via.map(|via| format!("{family} saddr {via} {family} daddr {range} drop"));
        [
            format!(r#"oifname "up0" {family} saddr {range} drop"#),
            format!("{family} saddr {range} {family} daddr {range} drop"),
        ]
        .into_iter()
        .chain(sent_on)
    });
    let chain = Chain::base("type filter hook forward priority filter", rules);
    ruleset(&[], &[], [("beyond", chain)])
}

/// Anti-spoofing rules: a sandbox may use only its own MAC and IP addresses, also in ARP and
/// neighbour discovery.
pub(crate) fn guards(tunnel: &str) -> Ruleset {
    let mut rules = ruleset(
        &[
            ("port_mac", "type ifname . ether_addr"),
            ("port_ip4", "type ifname . ipv4_addr"),
            ("port_ip6", "type ifname . ipv6_addr"),
            // The prefixes that an endpoint routes, and may therefore use as sources.
            ("port_net4", "type ifname . ipv4_addr; flags interval"),
            ("port_net6", "type ifname . ipv6_addr; flags interval"),
        ],
        &[
            "source_mac",
            "ethertype",
            "arp_sender",
            "ip4_source",
            "ip6_source",
            "nd_target",
            "router_role",
            "dhcp",
            "hidden_header",
        ],
        [
            // No endpoint, local or remote, may act as a router or DHCP server.
            (
                "ip4_roles",
                Chain::jumped_to([
                    "udp sport 67 counter name dhcp drop",
                    // DHCP clients accept replies from any source port.
                    "udp dport 68 counter name dhcp drop",
                    "icmp type { redirect, router-advertisement } counter name router_role drop",
                    "igmp type membership-query counter name router_role drop",
                ]),
            ),
            (
                "ip6_roles",
                Chain::jumped_to([
                    "frag frag-off 0 jump ip6_first_fragment",
                    "udp sport 547 counter name dhcp drop",
                    "udp dport 546 counter name dhcp drop",
                    "icmpv6 type { nd-router-advert, nd-redirect, mld-listener-query } counter name router_role drop",
                ]),
            ),
            // ARP and neighbour discovery are answered locally, and another host could use them to
            // redirect a sandbox's traffic. Recent bridges forward unicast ARP probes, so the drops
            // are not counted. The sandbox then resolves the address again, and loses no packet.
            (
                "ip6_remote",
                Chain::jumped_to([
                    "jump ip6_roles",
                    "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } drop",
                ]),
            ),
            // A match on a truncated header fails, so fragments could evade these rules. The first
            // fragment must contain all headers (RFC 7112), and neighbour discovery must not be
            // fragmented (RFC 6980).
            (
                "ip6_first_fragment",
                Chain::jumped_to([
                    "meta l4proto != ipv6-icmp @th,0,64 != 0 return",
                    "icmpv6 type != { nd-router-solicit, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert, nd-redirect } return",
                    "counter name hidden_header drop",
                ]),
            ),
            (
                "arp_in",
                Chain::jumped_to([
                    "arp htype 1 arp ptype ip iifname . arp saddr ip @port_ip4 iifname . arp saddr ether @port_mac accept",
                    "arp htype 1 arp ptype ip iifname . arp saddr ip @port_net4 iifname . arp saddr ether @port_mac accept",
                    // ARP without a sender address is dropped but not counted as spoofing. It is an
                    // RFC 5227 probe, or Docker's announcement on a plugin's network.
                    "arp saddr ip 0.0.0.0 iifname . arp saddr ether @port_mac drop",
                    "counter name arp_sender drop",
                ]),
            ),
            (
                "ip4_in",
                Chain::jumped_to([
                    "jump ip4_roles",
                    "iifname . ip saddr @port_ip4 accept",
                    "iifname . ip saddr != @port_net4 counter name ip4_source drop",
                ]),
            ),
            (
                "ip6_in",
                Chain::jumped_to([
                    "jump ip6_roles",
                    // Drop router solicitations and MLD reports, which no router here uses. Every
                    // new interface sends some, and each would be flooded to all ports.
                    "icmpv6 type { nd-router-solicit, mld-listener-report, mld2-listener-report } drop",
                    "icmpv6 type nd-neighbor-advert jump check_nd_target",
                    "icmpv6 type nd-neighbor-solicit meta pkttype other jump unicast_probe",
                    // A forged duplicate address probe would make another endpoint give up its new
                    // address.
                    "ip6 saddr :: icmpv6 type nd-neighbor-solicit jump check_nd_target",
                    "ip6 saddr :: icmpv6 type nd-neighbor-solicit accept",
                    "iifname . ip6 saddr @port_ip6 accept",
                    "iifname . ip6 saddr != @port_net6 counter name ip6_source drop",
                ]),
            ),
            // Recent bridges answer only solicitations to a multicast MAC. An unanswered probe of a
            // remote endpoint would disable the sandbox's IPv6 routes through that endpoint. The local
            // ports get a copy, as of any solicitation. A probe for a local endpoint keeps its
            // destination MAC, because the reply would confirm an outdated one.
            (
                "unicast_probe",
                Chain::jumped_to([
                    format!("{ND_TARGET} @nd_targets return"),
                    "ether daddr set 33:33:00:00:00:01".into(),
                ]),
            ),
            // The ND target must be an address of the sender. Old versions of `nft` cannot
            // concatenate the target with the port name. The rule therefore writes the MAC of the
            // target's owner into the frame, and checks that MAC against the port. A frame from the
            // real owner is unchanged.
            (
                "check_nd_target",
                Chain::jumped_to([
                    format!(
                        "ether saddr set {ND_TARGET} map @nd_macs iifname . ether saddr @port_mac return"
                    ),
                    "counter name nd_target drop".into(),
                ]),
            ),
            (
                "prerouting",
                Chain::base(
                    "type filter hook prerouting priority -300",
                    [
                        &format!(
                            r#"iifname "{tunnel}" ether type vmap {{ arp : drop, ip : goto ip4_roles, ip6 : goto ip6_remote }}"#
                        ),
                        // A VLAN tag would hide a packet from all other rules, and Linux ignores a
                        // tag with ID 0.
                        &format!(r#"iifname "{tunnel}" counter name ethertype drop"#),
                        "iifname . ether saddr != @port_mac counter name source_mac drop",
                        "ether type vmap { arp : goto arp_in, ip : goto ip4_in, ip6 : goto ip6_in }",
                        "counter name ethertype drop",
                    ],
                ),
            ),
        ],
    );
    rules.sets.insert("nd_macs".into(), Set::map(format!("typeof {ND_TARGET} : ether saddr")));
    // Old versions of `nft` cannot match the keys of a map.
    rules.sets.insert("nd_targets".into(), Set::from_spec(format!("typeof {ND_TARGET}")));
    rules
}

/// Filters multicast and broadcast to and from other hosts. Each frame is sent once per host, so
/// each sender is rate-limited.
pub(crate) fn multicast(tunnel: &str) -> Ruleset {
    const TO_ONE: &str = "ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00";
    // Drop ARP, neighbour discovery and group membership messages at the tunnel. Every host already
    // has all neighbour entries, and group membership is not tracked.
    let known = [
        "ether type != { ip, ip6 } drop",
        "meta l4proto igmp drop",
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, nd-router-solicit, mld-listener-report, mld2-listener-report } drop",
    ];
    let measure = "update @multicast_senders { iifname limit rate over 2 mbytes/second burst 2 mbytes } counter name multicast_limit drop";
    let to_one = format!("{TO_ONE} accept");
    let to_sandbox = format!(r#"oifname != "{tunnel}" accept"#);
    let from_sandbox = format!(r#"iifname != "{tunnel}" accept"#);
    let out = [&*to_sandbox, &to_one].into_iter().chain(known).chain([measure]);
    let back = [&*from_sandbox, &to_one].into_iter().chain(known);
    // Keep the router's ARP and ND requests local. Their targets do not exist, and remote endpoints
    // would learn this router's MAC for their own gateway.
    let own = [format!(r#"oifname "{tunnel}" {} drop"#, TO_ONE.replace("==", "!="))];
    let senders =
        format!("type ifname; size {DYNAMIC_SET_SIZE}; flags dynamic,timeout; timeout 1m");
    ruleset(
        &[("multicast_senders", &senders)],
        &["multicast_limit"],
        [
            ("multicast", Chain::base("type filter hook forward priority filter", out)),
            ("multicast_in", Chain::base("type filter hook prerouting priority -290", back)),
            ("multicast_own", Chain::base("type filter hook output priority filter", own)),
        ],
    )
}

fn ruleset<const N: usize>(
    sets: &[(&str, &str)],
    counters: &[&str],
    chains: [(&str, Chain); N],
) -> Ruleset {
    Ruleset {
        sets: sets.iter().map(|(name, spec)| (name.to_string(), Set::from_spec(*spec))).collect(),
        counters: counters.iter().map(ToString::to_string).collect(),
        chains: chains.into_iter().map(|(name, chain)| (name.to_string(), chain)).collect(),
    }
}
