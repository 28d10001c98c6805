//! The host's own routes and policy rules, and what overlayd must add to work beside them.
//!
//! - **Into a network.** The routes to the uplinks and subnets are repeated in the `local` table,
//!   which the kernel consults before any other rule.
//! - **Replies of published ports.** A reply still has the uplink's source address when the host
//!   routes it, so the host's rules cannot tell where it belongs. Each interface therefore gets a
//!   [`ReplyPath`]: a table with copies of its routes, selected by a mark that the connection got
//!   when it arrived.
//! - **Blocked clients.** Both measures bypass the host's rejecting rules. A client that such a
//!   rule names as its destination gets no reply path, and packets that are forwarded into a
//!   network pass a [`ForwardFilter`] for each rule that names their source.
//!
//! A host with the default rules and one default route gets no reply paths.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::state::{Hop, RouteKey};

/// The sysctl that makes reverse path filtering use the packet mark.
pub const SRC_VALID_MARK_SYSCTL: &str = "net/ipv4/conf/all/src_valid_mark";
/// The value of `src_valid_mark` while only overlayd needs it. The kernel treats every value but 0
/// as on, and other software writes 1.
pub(crate) const SET_BY_OVERLAYD: &str = "2";

/// What overlayd needs to know about the host's routing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostRouting {
    /// The destinations of the host's own routes, in all tables.
    pub prefixes: BTreeSet<IpNet>,
    /// The subset of `prefixes` that is not in the main table.
    pub outside_main: BTreeSet<IpNet>,
    /// The host's rejecting rules and their exceptions. The first match decides.
    pub filters: Vec<ForwardFilter>,
    /// One entry for each IP version in which a reply could take a different path than its request.
    pub replies: Vec<ReplyRouting>,
    /// Whether overlayd has enabled [`SRC_VALID_MARK_SYSCTL`].
    pub owns_src_valid_mark: bool,
}

/// The routing of replies in one IP version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyRouting {
    /// Whether this is IPv6 rather than IPv4.
    pub ipv6: bool,
    /// The priority of overlayd's rules: just before the host's first own rule. A fixed low number
    /// would not keep them first, because the kernel inserts a rule without a priority, such as
    /// `wg-quick`'s, ahead of the existing rules.
    pub priority: u32,
    /// The paths. A connection takes the first that matches.
    pub paths: Vec<ReplyPath>,
    /// Clients that a rule or the main table rejects. Their replies get no path, so they stay
    /// blocked.
    pub rejected: Vec<IpNet>,
    /// Whether the host's first rule has such a low priority number that overlayd's cannot precede
    /// it.
    pub is_outranked: bool,
    /// Whether the host has more routes or uplinks than overlayd copies.
    pub is_incomplete: bool,
    /// Whether the host routes marked packets by a table of its own. Enabling
    /// [`SRC_VALID_MARK_SYSCTL`] could then make the kernel drop them.
    pub routes_by_mark: bool,
}

/// The routes for replies to connections that arrive on one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyPath {
    /// A number below 32 that selects the mark and the table. It is stable while other paths come
    /// and go, except on collisions.
    pub slot: u8,
    /// The interface's index.
    pub interface: u32,
    /// Restricts the path to connections to these host addresses, for which a source rule selects
    /// another gateway.
    pub local: Option<IpNet>,
    /// Copies of the host's routes through the interface.
    pub routes: BTreeMap<IpNet, Hop>,
}

/// A policy rule of the host, repeated in nftables for packets that are forwarded into a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardFilter {
    /// Whether it is for IPv6 rather than IPv4.
    pub ipv6: bool,
    /// The source prefix that it matches.
    pub source: Option<IpNet>,
    /// The destination prefix that it matches.
    pub destination: Option<IpNet>,
    /// The input interface that it matches.
    pub interface: Option<String>,
    /// Whether it drops the packet, rather than exempting it from later filters.
    pub rejects: bool,
}

/// A policy rule that overlayd did not create. An inverted rule has no prefixes and no interface
/// here.
#[derive(Clone, Debug, Default)]
pub struct ForeignRule {
    /// Whether the rule is for IPv6 rather than IPv4.
    pub ipv6: bool,
    /// Its priority.
    pub priority: u32,
    /// The source prefix that it matches.
    pub source: Option<IpNet>,
    /// The destination prefix that it matches.
    pub destination: Option<IpNet>,
    /// The input interface that it matches.
    pub interface: Option<String>,
    /// Whether it matches only packets with a mark.
    pub needs_mark: bool,
    /// Whether it has any condition besides the two prefixes and the interface.
    pub has_other_selectors: bool,
    /// Whether its action is `prohibit`, `unreachable` or `blackhole`.
    pub rejects: bool,
    /// The table that it selects; `None` for any other action.
    pub table: Option<u32>,
}

/// One next hop of a route that overlayd did not create.
#[derive(Clone, Debug)]
pub struct ForeignRoute {
    /// Its table, destination and metric.
    pub key: RouteKey,
    /// The interface index and next hop; `None` for a blackhole, unreachable or prohibit route.
    pub via: Option<(u32, Hop)>,
}

impl HostRouting {
    /// Analyses the host's rules, in the kernel's order, and its routes. `routes` is `None` if
    /// there are too many to read.
    pub fn new(rules: &[ForeignRule], routes: Option<&[ForeignRoute]>) -> Self {
        let unicast = routes.unwrap_or_default().iter().filter(|route| route.via.is_some());
        let replies = [false, true].map(|ipv6| ReplyRouting::new(ipv6, rules, routes));
        let main = unicast.clone().filter(|route| route.key.table == RouteKey::MAIN);
        let main: BTreeSet<_> = main.map(|route| route.key.destination).collect();
        let prefixes: BTreeSet<_> = unicast.map(|route| route.key.destination).collect();
        Self {
            outside_main: &prefixes - &main,
            prefixes,
            filters: filters(rules, routes.unwrap_or_default()),
            replies: replies.into_iter().flatten().collect(),
            owns_src_valid_mark: false,
        }
    }
}

impl ReplyRouting {
    fn new(ipv6: bool, rules: &[ForeignRule], all: Option<&[ForeignRoute]>) -> Option<Self> {
        let mut rules: Vec<_> = rules.iter().filter(|rule| rule.ipv6 == ipv6).collect();
        // overlayd's rules must come after the rule for the local table, because requests are
        // marked too and must find the uplink in the local table first.
        let local = rules.iter().position(|rule| rule.table == Some(RouteKey::LOCAL));
        let lowest = local.map_or(0, |at| rules[at].priority);
        rules.drain(..local.map_or(0, |at| at + 1));
        rules.retain(|rule| rule.priority < MAIN_PRIORITY || rule.custom_table().is_some());

        let routes = all.unwrap_or_default().iter();
        let routes: Vec<_> =
            routes.filter(|r| r.key.destination.addr().is_ipv6() == ipv6).collect();
        let mut paths = paths(&rules, &routes);
        if rules.is_empty() && paths.iter().filter(|path| path.is_uplink()).count() < 2 {
            return None;
        }
        paths.sort_by_key(|path| !path.is_uplink());
        let omitted = paths.split_off(paths.len().min(SLOTS.into()));
        assign_slots(&mut paths);
        paths.sort_by_key(|path| path.local.is_none());
        let first = rules.first().map_or(MAIN_PRIORITY, |rule| rule.priority.min(MAIN_PRIORITY));
        Some(Self {
            ipv6,
            priority: first.saturating_sub(1).max(lowest),
            paths,
            rejected: rejected(&rules, &routes),
            is_outranked: first <= lowest,
            is_incomplete: all.is_none() || omitted.iter().any(ReplyPath::is_uplink),
            routes_by_mark: rules.iter().any(|r| r.needs_mark && r.custom_table().is_some()),
        })
    }
}

impl ReplyPath {
    /// Whether it has a default route, or one of the large prefixes with which VPNs override the
    /// default route.
    pub fn is_uplink(&self) -> bool {
        self.routes.keys().any(|destination| destination.prefix_len() <= 4)
    }

    /// The interface's name.
    pub fn device(&self) -> &str {
        self.routes.values().next().map_or("", |hop| &hop.device)
    }
}

impl ForeignRule {
    /// Its table, unless that is `main` or `default`.
    fn custom_table(&self) -> Option<u32> {
        self.table.filter(|table| ![RouteKey::MAIN, DEFAULT_TABLE].contains(table))
    }
}

/// Builds a general reply path for each interface. A source rule that selects different routes
/// through that interface gets its own path, ahead of the general one.
fn paths(rules: &[&ForeignRule], routes: &[&ForeignRoute]) -> Vec<ReplyPath> {
    let mut by_interface: BTreeMap<u32, Vec<(RouteKey, &Hop)>> = BTreeMap::new();
    for route in routes {
        if let Some((interface, hop)) = &route.via {
            by_interface.entry(*interface).or_default().push((route.key, hop));
        }
    }
    let mut paths = Vec::new();
    for (interface, routes) in by_interface {
        let path =
            |local, table| ReplyPath { slot: 0, interface, local, routes: merge(&routes, table) };
        let general = path(None, RouteKey::MAIN);
        let by_source = rules.iter().filter_map(|rule| Some(path(Some(rule.source?), rule.table?)));
        paths.extend(by_source.filter(|path| path.routes != general.routes));
        paths.push(general);
    }
    paths
}

/// Merges one interface's routes from all tables. Table `preferred` comes first, then `main`. A
/// gateway from a later table is used only for destinations that the earlier ones do not cover.
fn merge(routes: &[(RouteKey, &Hop)], preferred: u32) -> BTreeMap<IpNet, Hop> {
    let mut routes = routes.to_vec();
    routes.sort_by_key(|(key, _)| {
        let table = (key.table != preferred, key.table != RouteKey::MAIN, key.table);
        (table, key.destination.prefix_len(), key.metric)
    });
    let mut merged: BTreeMap<IpNet, Hop> = BTreeMap::new();
    for table in routes.chunk_by(|(a, _), (b, _)| a.table == b.table) {
        let earlier: Vec<IpNet> = merged.keys().copied().collect();
        for (key, hop) in table.iter().take(MAX_ROUTES_PER_TABLE) {
            if hop.gateway.is_none() || !earlier.iter().any(|net| net.contains(&key.destination)) {
                merged.entry(key.destination).or_insert_with(|| (*hop).clone());
            }
        }
    }
    // Add an on-link route to each gateway. The kernel accepts only on-link gateways, and the
    // host's original route may have relied on the `onlink` flag.
    let needs_route = |destination: &IpNet, gateway: &IpAddr| match gateway {
        IpAddr::V4(_) => true,
        IpAddr::V6(gateway) => destination.addr().is_ipv6() && !gateway.is_unicast_link_local(),
    };
    let gateways = merged.iter().filter_map(|(destination, hop)| {
        let gateway = hop.gateway.filter(|gateway| needs_route(destination, gateway))?;
        // The gateway may be a client too, so keep the MTU of the longest prefix that contains it.
        // That prefix sorts last.
        let covering = merged.iter().rfind(|(net, _)| net.contains(&gateway));
        let mtu = covering.and_then(|(_, hop)| hop.mtu);
        Some((IpNet::from(gateway), Hop { mtu, ..Hop::on_link(&hop.device) }))
    });
    let gateways: Vec<_> = gateways.collect();
    merged.extend(gateways);
    merged
}

/// Converts the host's rules that reject clients by source or interface into filters. Earlier rules
/// that route such clients become exemptions. Other rules, such as a VPN's kill switch, name no
/// client and are ignored.
fn filters(rules: &[ForeignRule], routes: &[ForeignRoute]) -> Vec<ForwardFilter> {
    let defaults = routes.iter().filter(|r| r.via.is_some() && r.key.destination.prefix_len() <= 1);
    let defaults: BTreeSet<_> =
        defaults.map(|r| (r.key.destination.addr().is_ipv6(), r.key.table)).collect();
    let filter = |rule: &ForeignRule| {
        let names_client = rule.source.is_some() || rule.interface.is_some();
        // A rule exempts a client only if it selects `main` or a table with a default route,
        // because a lookup without a result continues with the next rule.
        let is_final = |table| table == RouteKey::MAIN || defaults.contains(&(rule.ipv6, table));
        let applies = rule.priority < MAIN_PRIORITY
            && !rule.has_other_selectors
            && names_client
            && (rule.rejects || rule.table.is_some_and(is_final));
        applies.then(|| ForwardFilter {
            ipv6: rule.ipv6,
            source: rule.source,
            destination: rule.destination,
            interface: rule.interface.clone(),
            rejects: rule.rejects,
        })
    };
    let mut filters: Vec<_> = rules.iter().filter_map(filter).collect();
    filters.truncate(filters.iter().rposition(|filter| filter.rejects).map_or(0, |last| last + 1));
    filters
}

/// The destinations that the host rejects, by a rule or by a reject route in the main table.
/// Replies to them follow the host's rules, so the kernel evaluates a rule's other selectors. A
/// reject route that covers a unicast route is omitted, because it is an aggregate or a fallback.
fn rejected(rules: &[&ForeignRule], routes: &[&ForeignRoute]) -> Vec<IpNet> {
    let (unicast, rejects): (Vec<&ForeignRoute>, Vec<_>) =
        routes.iter().copied().partition(|route| route.via.is_some());
    let unicast: BTreeSet<IpAddr> = unicast.iter().map(|r| r.key.destination.network()).collect();
    let rejects = rejects.iter().filter(|route| route.key.table == RouteKey::MAIN);
    let is_ban = |net: &IpNet| unicast.range(net.network()..=net.broadcast()).next().is_none();
    let by_route = rejects.map(|route| route.key.destination).filter(is_ban);
    let by_rule = rules.iter().filter(|rule| rule.rejects && !rule.needs_mark);
    IpNet::aggregate(&by_route.chain(by_rule.filter_map(|rule| rule.destination)).collect())
}

/// Derives each slot from the interface's name, so that open connections keep their mark.
fn assign_slots(paths: &mut [ReplyPath]) {
    let mut taken = BTreeSet::new();
    for path in paths {
        let name = format!("{} {:?}", path.device(), path.local);
        let digest =
            name.bytes().fold(0x811c_9dc5_u32, |h, b| (h ^ u32::from(b)).wrapping_mul(0x0100_0193));
        let first = (digest % u32::from(SLOTS)) as u8;
        let mut candidates = (0..SLOTS).map(|offset| (first + offset) % SLOTS);
        path.slot = candidates.find(|slot| taken.insert(*slot)).unwrap_or(first);
    }
}

/// The most reply paths per IP version.
const SLOTS: u8 = 32;
/// The most routes that a path takes from one table, shortest prefixes first. Other destinations
/// fall back to the host's rules.
const MAX_ROUTES_PER_TABLE: usize = 256;
/// The priority of the kernel's rule for the main table.
const MAIN_PRIORITY: u32 = 32766;
/// `RT_TABLE_DEFAULT` of `linux/rtnetlink.h`.
const DEFAULT_TABLE: u32 = 253;

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(priority: u32, table: u32) -> ForeignRule {
        ForeignRule { priority, table: Some(table), ..ForeignRule::default() }
    }

    fn prohibit(priority: u32) -> ForeignRule {
        ForeignRule { priority, rejects: true, ..ForeignRule::default() }
    }

    /// A route through `eth<interface>`, or a blackhole for interface 0.
    fn route(table: u32, destination: &str, gateway: &str, interface: u32) -> ForeignRoute {
        let hop = Hop { gateway: gateway.parse().ok(), ..Hop::on_link(format!("eth{interface}")) };
        let key = RouteKey::new(table, destination.parse().expect("a prefix"));
        ForeignRoute { key, via: (interface > 0).then_some((interface, hop)) }
    }

    /// The IPv4 reply routing of a host on one LAN that has these rules and routes in addition.
    fn replies(rules: &[ForeignRule], routes: &[ForeignRoute]) -> Option<ReplyRouting> {
        let rules = [&[rule(0, 255)], rules, &[rule(32766, 254), rule(32767, 253)]].concat();
        let lan = [route(254, "0.0.0.0/0", "192.0.2.254", 1), route(254, "192.0.2.0/24", "", 1)];
        HostRouting::new(&rules, Some(&[&lan, routes].concat())).replies.pop()
    }

    fn default_gateway(path: &ReplyPath) -> String {
        let hop = &path.routes[&"0.0.0.0/0".parse().expect("a prefix")];
        hop.gateway.map(|gateway| gateway.to_string()).unwrap_or_default()
    }

    #[test]
    fn only_rules_or_a_second_default_route_need_reply_paths() {
        assert_eq!(replies(&[], &[route(254, "172.17.0.0/16", "", 2)]), None);
        let openvpn = replies(&[], &[route(254, "0.0.0.0/1", "10.8.0.1", 2)]).expect("needed");
        assert_eq!((openvpn.priority, openvpn.paths.len()), (32765, 2));
        assert_ne!(openvpn.paths[0].slot, openvpn.paths[1].slot);
    }

    #[test]
    fn our_rules_precede_the_first_foreign_rule_if_there_is_room() {
        for (first, priority, is_outranked) in [(5210, 5209, false), (1, 0, false), (0, 0, true)] {
            let found = replies(&[rule(first, 52), rule(6000, 53)], &[]).expect("needed");
            assert_eq!((found.priority, found.is_outranked), (priority, is_outranked));
        }
    }

    #[test]
    fn a_source_rule_selects_the_gateway_for_its_addresses_only() {
        let source = "198.51.100.2/32".parse().ok();
        let routes =
            [route(100, "0.0.0.0/0", "198.51.100.1", 1), route(7, "0.0.0.0/1", "192.0.2.7", 1)];
        let found = replies(&[ForeignRule { source, ..rule(100, 100) }], &routes).expect("needed");
        let paths: Vec<_> = found.paths.iter().map(|p| (p.local, default_gateway(p))).collect();
        assert_eq!(paths, [(source, "198.51.100.1".into()), (None, "192.0.2.254".into())]);
        let destinations: Vec<_> = found.paths[1].routes.keys().map(IpNet::to_string).collect();
        assert_eq!(destinations, ["0.0.0.0/0", "192.0.2.0/24", "192.0.2.254/32"]);
    }

    #[test]
    fn a_banned_client_gets_no_path() {
        let routes = [route(254, "203.0.113.9/32", "", 0), route(254, "192.0.0.0/8", "", 0)];
        let found = replies(&[rule(100, 100)], &routes).expect("needed");
        assert_eq!(found.rejected, [routes[0].key.destination]);
    }

    #[test]
    fn a_client_that_a_rule_rejects_gets_no_path() {
        let destination = "203.0.113.9/32".parse().ok();
        let found = replies(&[ForeignRule { destination, ..prohibit(100) }, prohibit(101)], &[]);
        assert_eq!(found.expect("needed").rejected, Vec::from_iter(destination));
    }

    #[test]
    fn rejecting_rules_and_their_exceptions_become_filters() {
        let from =
            |n: u8, rule| ForeignRule { source: Some(IpAddr::from([10, 0, 0, n]).into()), ..rule };
        let rules = [
            from(1, rule(10, 254)),
            from(2, rule(20, 52)),
            from(3, rule(30, 53)),
            rule(40, 52),
            from(4, prohibit(50)),
            from(5, ForeignRule { has_other_selectors: true, ..prohibit(60) }),
            prohibit(70),
            from(6, rule(80, 254)),
            from(7, prohibit(40000)),
        ];
        let found = filters(&rules, &[route(52, "0.0.0.0/0", "", 2)]);
        let found: Vec<_> = found.iter().map(|filter| (filter.source, filter.rejects)).collect();
        assert_eq!(found, [0, 1, 4].map(|at| (rules[at].source, at == 4)));
    }

    #[test]
    fn the_route_to_a_gateway_keeps_the_mtu_of_its_subnet() {
        let routes = [("0.0.0.0/0", "192.0.2.254", 1300), ("192.0.2.0/24", "", 1400)];
        let routes = routes.map(|(destination, gateway, mtu)| {
            let ForeignRoute { key, via } = route(254, destination, gateway, 1);
            (key, Hop { mtu: Some(mtu), ..via.expect("a hop").1 })
        });
        let merged = merge(&routes.each_ref().map(|(key, hop)| (*key, hop)), 254);
        assert_eq!(
            merged.values().filter_map(|hop| hop.mtu).collect::<Vec<_>>(),
            [1300, 1400, 1400]
        );
    }

    #[test]
    fn uplinks_get_slots_before_bridges() {
        let mut routes: Vec<_> =
            (2..50).map(|n| route(254, &format!("10.{n}.0.0/16"), "", n)).collect();
        routes.push(route(52, "0.0.0.0/0", "", 50));
        let found = replies(&[rule(5270, 52)], &routes).expect("needed");
        assert_eq!(found.paths.iter().map(|path| path.slot).collect::<BTreeSet<_>>().len(), 32);
        assert_eq!(found.paths.iter().filter(|path| path.is_uplink()).count(), 2);
        assert!(!found.is_incomplete);
        assert!(HostRouting::new(&[rule(5270, 52)], None).replies[0].is_incomplete);
    }

    #[test]
    fn marks_that_select_the_main_table_are_harmless() {
        let by_mark = |table| {
            let marked = ForeignRule { needs_mark: true, ..rule(5210, table) };
            replies(&[marked], &[]).expect("needed").routes_by_mark
        };
        assert_eq!([by_mark(254), by_mark(100)], [false, true]);
    }
}
