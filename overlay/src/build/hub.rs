//! The host's WireGuard link to the hub, and the rules that confine it to the cluster's own traffic.

use ipnet::IpNet;
use nft::{Family, Rules, Shape, Table, element};

use crate::forwarding::{ForwardingMode, IPV4_SYSCTL, IPV6_SYSCTL, OVERLAY_ONLY};
use crate::intent::{HubLink, Intent, Ports, Underlay};
use crate::names::HUB_LINK;
use crate::state::{Hop, Link, LinkKind, Namespace, RouteKey};

/// Counts the packets that the link must not carry.
const DROP_COUNTER: &str = "not_for_the_hub";

/// Adds the link to the host's namespace, which must already have its nftables table.
pub(super) fn add(ns: &mut Namespace, intent: &Intent, hub: &HubLink) {
    let kind = hub.wireguard.clone().map_or(LinkKind::Tun, LinkKind::Wireguard);
    let link = Link { kind, mtu: Some(hub.mtu), alias: "overlayd".into(), ..Link::loopback() };
    ns.links.insert(HUB_LINK.into(), link);
    ns.addresses.insert((HUB_LINK.into(), hub.address));
    // The local table precedes the policy rules of a VPN, but must not override the host's own routes.
    let subnet = hub.address.trunc();
    if !intent.routing.prefixes.iter().any(|prefix| subnet.contains(prefix)) {
        ns.routes.insert(RouteKey::new(RouteKey::LOCAL, subnet), Hop::on_link(HUB_LINK));
    }
    let (forwarding_sysctl, forwarding, disable_ipv6) = match subnet {
        IpNet::V4(_) => (IPV4_SYSCTL, &intent.forwarding.ipv4, "1"),
        IpNet::V6(_) => (IPV6_SYSCTL, &intent.forwarding.ipv6, "0"),
    };
    ns.sysctls.insert(format!("net/ipv6/conf/{HUB_LINK}/disable_ipv6"), disable_ipv6.into());
    if hub.forwards && forwarding.mode != ForwardingMode::Unrestricted {
        ns.sysctls.insert(forwarding_sysctl.into(), OVERLAY_ONLY.into());
    }

    let table = ns.tables.entry(Family::Inet).or_insert_with(Table::empty);
    table.merge(&received(&intent.underlay, hub));
    if let Shape::Rules(ruleset) = &mut table.shape {
        for (name, rules) in first_rules(intent.underlay.ports, hub) {
            if let Some(chain) = ruleset.chains.get_mut(name) {
                chain.rules.splice(..0, rules);
            }
        }
    }
}

/// The rules that precede all others in the host's base chains.
fn first_rules(ports: Ports, hub: &HubLink) -> [(&'static str, Vec<String>); 3] {
    let Ports { vxlan, encrypted, wireguard, .. } = ports;
    let port = hub.port;
    let ip = keyword(hub);
    let subnet = hub.address.trunc();
    let drop = format!("counter name {DROP_COUNTER} drop");
    let input = vec![
        format!(r#"iifname "{HUB_LINK}" jump hub_in"#),
        format!(r#"{ip} saddr {subnet} iifname != "{HUB_LINK}" udp dport {vxlan} {drop}"#),
        // The direct path may still work towards this host, and WireGuard would follow it back.
        // Other source ports belong to other members behind the same NAT.
        format!("udp dport {wireguard} udp sport {wireguard} {ip} saddr @hub_detours drop"),
    ];
    let output = vec![
        // Without the link, these frames would follow the default route in cleartext.
        format!(r#"{ip} daddr {subnet} oifname != "{HUB_LINK}" udp dport {vxlan} drop"#),
        // NAT may map a member's end of the link to a port that is blocked here.
        format!("udp sport {port} udp dport {encrypted} accept"),
        format!("udp sport {port} udp dport {vxlan} meta skuid 0 accept"),
    ];
    let mut forward = Vec::new();
    if hub.forwards {
        forward.push(format!(r#"iifname "{HUB_LINK}" oifname "{HUB_LINK}" accept"#));
    }
    forward.push(format!(r#"iifname "{HUB_LINK}" {drop}"#));
    forward.push(format!(r#"oifname "{HUB_LINK}" {drop}"#));
    [("input", input), ("output", output), ("forward", forward)]
}

/// The link's sets, and the filter for packets that it delivers to this host.
fn received(underlay: &Underlay, hub: &HubLink) -> Rules {
    let Underlay { gossip_port, ports: Ports { vxlan, wireguard, .. }, .. } = underlay;
    let ip = keyword(hub);
    let own = hub.address.addr();
    let subnet = hub.address.trunc();
    let (address_type, icmp, redirect, errors) = match subnet {
        IpNet::V4(_) => ("ipv4_addr", "icmp", "redirect", "destination-unreachable"),
        IpNet::V6(_) => {
            ("ipv6_addr", "icmpv6", "nd-redirect", "destination-unreachable, packet-too-big")
        }
    };
    let mut rules = Rules::default();
    for (name, addresses) in [
        ("hub_detours", &hub.detours),
        ("hub_direct", &hub.direct),
        ("hub_managers", &hub.managers),
    ] {
        rules.set(name, format!("type {address_type}"));
        for address in addresses {
            rules.element(name, element![*address]);
        }
    }
    let drop = format!("counter name {DROP_COUNTER} drop");
    rules.ruleset.counters.insert(DROP_COUNTER.into());
    let filter = [
        format!("{ip} saddr != {subnet} {drop}"),
        format!("{ip} daddr != {own} {drop}"),
        // WireGuard follows the source of a peer's last packet. A late one would move the tunnel
        // of a direct pair back to the hub.
        format!("udp dport {wireguard} {ip} saddr @hub_direct drop"),
        match underlay.trusted {
            Some(_) => format!("udp dport {{ {wireguard}, {gossip_port} }} return"),
            None => format!("udp dport {{ {vxlan}, {wireguard}, {gossip_port} }} return"),
        },
        // The hub sends these, because it routes back into the same link.
        format!("{icmp} type {redirect} drop"),
        "ct state established,related return".into(),
        format!("{icmp} type {{ echo-request, {errors} }} return"),
        format!("tcp dport 22 {ip} saddr @hub_managers return"),
        drop,
    ];
    rules.chain("hub_in", None, filter);
    rules
}

fn keyword(hub: &HubLink) -> &'static str {
    if hub.address.addr().is_ipv4() { "ip" } else { "ip6" }
}
