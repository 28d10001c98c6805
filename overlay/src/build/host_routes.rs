//! The routes, policy rules and marks that make overlay traffic independent of the host's policy
//! routing. [`crate::host_routing`] has the design.

use ipnet::IpNet;
use nft::{Family, Rules, Table, element};

use super::same_family;
use crate::host_routing::{
    ForwardFilter, HostRouting, ReplyPath, ReplyRouting, SET_BY_OVERLAYD, SRC_VALID_MARK_SYSCTL,
};
use crate::intent::{Intent, NetworkIntent, Uplink};
use crate::names::{LINK_GROUP, uplink_name};
use crate::state::{Hop, Namespace, PolicyRule, RouteKey};

/// Adds the routes, policy rules and marking rules to the host's namespace, which must already have
/// its nftables table.
pub(super) fn add(ns: &mut Namespace, intent: &Intent) {
    let routing = &*intent.routing;
    let mut published = Vec::new();
    for (vni, network) in &intent.networks {
        let Some(uplink) = &network.uplink else { continue };
        into_network(ns, &uplink_name(*vni), network, uplink, routing);
        published.extend(uplink.inner.iter().filter(|_| network.mesh.is_some()).map(IpNet::addr));
    }
    if !routing.filters.is_empty() && intent.networks.values().any(|n| n.uplink.is_some()) {
        let table = ns.tables.entry(Family::Inet).or_insert_with(Table::empty);
        table.merge(&filtering(&routing.filters));
    }
    let replies = if published.is_empty() { &[][..] } else { &routing.replies };
    // Strict reverse path filtering must find the request's interface in the reply table.
    if replies.iter().any(|replies| !replies.ipv6 && !replies.routes_by_mark) {
        ns.sysctls.insert(SRC_VALID_MARK_SYSCTL.into(), SET_BY_OVERLAYD.into());
    } else if routing.owns_src_valid_mark {
        ns.sysctls.insert(SRC_VALID_MARK_SYSCTL.into(), "0".into());
    }
    if replies.is_empty() {
        return;
    }
    for ReplyRouting { ipv6, priority, paths, .. } in replies {
        for path in paths {
            let table = TABLES | u32::from(path.slot);
            let routes = path.routes.iter();
            ns.routes.extend(routes.map(|(to, hop)| (RouteKey::new(table, *to), hop.clone())));
            let ipv6 = *ipv6;
            let priority = *priority;
            ns.rules.insert(PolicyRule { ipv6, priority, mark: mark(path), mask: MASK, table });
        }
    }
    let mut rules = marking(replies);
    for address in published {
        let set = if address.is_ipv4() { "reply_uplinks4" } else { "reply_uplinks6" };
        rules.element(set, element![address]);
    }
    ns.tables.entry(Family::Inet).or_insert_with(Table::empty).merge(&rules);
}

/// Repeats the routes to a network in the local table.
fn into_network(
    ns: &mut Namespace,
    device: &str,
    network: &NetworkIntent,
    uplink: &Uplink,
    routing: &HostRouting,
) {
    for address in &uplink.host {
        ns.routes.insert(RouteKey::new(RouteKey::LOCAL, address.trunc()), Hop::on_link(device));
    }
    for subnet in network.gateways.iter().map(IpNet::trunc).filter(|_| !network.internal) {
        // Skip a subnet that contains one of the host's own routes. A route in the local table
        // would override that route, which the host may need to reach its peers.
        let overlaps = routing.prefixes.iter().any(|prefix| subnet.contains(prefix));
        if let Some(via) = same_family(&uplink.inner, subnet.addr()).filter(|_| !overlaps) {
            ns.routes.insert(RouteKey::new(RouteKey::LOCAL, subnet), Hop::via(device, via));
        }
    }
}

/// Applies the host's rejecting rules to forwarded packets that the local table has routed into a
/// network.
fn filtering(filters: &[ForwardFilter]) -> Rules {
    let rule = |ForwardFilter { ipv6, source, destination, interface, rejects }: &ForwardFilter| {
        let (ip, version) = if *ipv6 { ("ip6", 6) } else { ("ip", 4) };
        let mut words = Vec::new();
        words.extend(interface.iter().map(|name| format!("iifname \"{name}\"")));
        words.extend(source.map(|net| format!("{ip} saddr {net}")));
        words.extend(destination.map(|net| format!("{ip} daddr {net}")));
        if source.or(*destination).is_none() {
            words.push(format!("meta nfproto ipv{version}"));
        }
        format!("{} {}", words.join(" "), if *rejects { "drop" } else { "return" })
    };
    let mut rules = Rules::default();
    rules.chain("host_rules", None, filters.iter().map(rule));
    let jump = [format!("oifgroup {LINK_GROUP} jump host_rules")];
    rules.chain("host_rules_forward", Some("type filter hook forward priority filter"), jump);
    rules
}

/// Records a connection's path in the top byte of its conntrack mark. The packet mark has that byte
/// only during the route lookup, because a tunnel device would route its outer packets by the mark,
/// and other firewalls may compare the whole mark.
fn marking(replies: &[ReplyRouting]) -> Rules {
    let mut rules = Rules::default();
    rules.set("reply_uplinks4", "type ipv4_addr");
    rules.set("reply_uplinks6", "type ipv6_addr");
    let others = !MASK;
    let mut requests = Vec::new();
    let mut restore = Vec::new();
    for ReplyRouting { ipv6, paths, rejected, .. } in replies {
        let (ip, version) = if *ipv6 { ("ip6", 6) } else { ("ip", 4) };
        let rejected: Vec<_> = rejected.iter().map(IpNet::to_string).collect();
        let mut record = Vec::new();
        if !rejected.is_empty() {
            let rejected = rejected.join(", ");
            record.push(format!("{ip} saddr {{ {rejected} }} return"));
            // Skip replies to rejected clients too, because a connection that was opened before its
            // client was rejected already has a mark.
            restore.push(format!("ct direction reply {ip} daddr {{ {rejected} }} return"));
        }
        for path in paths {
            let interface = path.interface;
            let mark = mark(path);
            let to =
                path.local.map(|to| format!(" ct original {ip} daddr {to}")).unwrap_or_default();
            record.push(format!(
                "iif {interface}{to} ct mark set ct mark & {others:#x} | {mark:#x} return"
            ));
            restore.push(format!(
                "ct mark & {MASK:#x} == {mark:#x} meta mark set meta mark & {others:#x} | {mark:#x} return"
            ));
        }
        rules.chain(&format!("reply_record{version}"), None, record);
        requests.push(format!(
            "{ip} daddr @reply_uplinks{version} ct direction original jump reply_record{version}"
        ));
    }
    rules.chain("reply_restore", None, restore);
    // Skip packets whose top mark byte was set by other software, which routes them itself.
    let foreign = |mark| {
        format!("{mark} & {MASK:#x} != 0 {mark} & {RANGE_MASK:#x} != {FIRST_MARK:#x} return")
    };
    let guards = [foreign("meta mark"), foreign("ct mark")];
    let route = guards.into_iter().chain(requests).chain(["jump reply_restore".into()]);
    rules.chain("reply_route", None, route);
    // This chain runs after DNAT, and before firewalld's reverse path check.
    let jump = ["ct status dnat jump reply_route"];
    rules.chain("reply_in", Some("type filter hook prerouting priority -90"), jump);
    // Route the host's own ICMP errors about a request like the replies to that request.
    let errors = ["ct state related ct direction reply ct status dnat jump reply_route"];
    rules.chain("reply_errors", Some("type route hook output priority -90"), errors);
    let clear = format!(
        "meta mark & {RANGE_MASK:#x} == {FIRST_MARK:#x} ct mark & {RANGE_MASK:#x} == {FIRST_MARK:#x} meta mark set meta mark & {others:#x}"
    );
    for hook in ["forward", "postrouting"] {
        let base = format!("type filter hook {hook} priority -300");
        rules.chain(&format!("reply_clear_{hook}"), Some(&base), [&clear]);
    }
    rules
}

fn mark(path: &ReplyPath) -> u32 {
    FIRST_MARK | u32::from(path.slot) << 24
}

/// The bits of packet and conntrack marks that name a reply path.
const MASK: u32 = 0xff00_0000;
/// The mark of slot 0.
const FIRST_MARK: u32 = 0xa000_0000;
/// The bits that the marks of all slots share.
const RANGE_MASK: u32 = 0xe000_0000;
/// The table of slot 0.
const TABLES: u32 = 0x6d00_0000;
