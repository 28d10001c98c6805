//! Egress through one host: the other hosts route outbound connections of the network to that
//! host's router. Each address family may use a different host.
//!
//! Replies must leave through the host where their connection arrived, so routing is per
//! connection, not per destination. Traffic that another host's router forwards here leaves through
//! this host, because that router cannot reach the egress host.

use nft::{Chain, Elements, Rules, Ruleset, Set, element};
use types::link_local;

use super::default_destination;
use crate::intent::{EgressRouters, NetworkIntent};
use crate::names::{BRIDGE, UPLINK};
use crate::state::{Hop, Namespace, PolicyRule, RouteKey};

/// Adds the policy routes, and returns the rules that mark packets for them.
pub(super) fn add_routes(
    ns: &mut Namespace,
    vni: u32,
    network: &NetworkIntent,
    egress: EgressRouters,
) -> Rules {
    let table = TABLES | vni;
    for gateway in &network.gateways {
        let like = gateway.addr();
        let Some(router) = (if like.is_ipv4() { egress.ipv4 } else { egress.ipv6 }) else {
            continue;
        };
        let hop = Hop::via(BRIDGE, link_local(router).into());
        ns.routes.insert(RouteKey::new(table, default_destination(like)), hop);
        let priority = PolicyRule::PRIORITY;
        ns.rules.insert(PolicyRule {
            ipv6: like.is_ipv6(),
            priority,
            mark: MARK,
            mask: MARK | MESH_BIT,
            table,
        });
    }
    let host = network.uplink.iter().flat_map(|uplink| &uplink.host).map(|host| {
        let family = if host.addr().is_ipv4() { "ip" } else { "ip6" };
        format!("{family} daddr {} return", host.addr())
    });
    let rules = [
        format!(r#"iifname != "{BRIDGE}" return"#),
        "ct direction reply return".into(),
        format!("ether saddr @{ROUTERS} return"),
    ];
    let rest = format!(r#"fib daddr oifname "{UPLINK}" meta mark set meta mark or {MARK:#x}"#);
    let chain = Chain::base(
        // This chain must run after the routing mesh's rules, which clear the mark.
        "type filter hook prerouting priority mangle + 10",
        rules.into_iter().chain(host).chain([rest]),
    );
    let ruleset = Ruleset {
        sets: [(ROUTERS.to_owned(), Set { map: false, spec: "type ether_addr".into() })].into(),
        chains: [("egress".to_owned(), chain)].into(),
        ..Ruleset::default()
    };
    // Include remote endpoints' MACs, because a router that enforces policies keeps the endpoint's
    // source MAC when it forwards.
    let remotes = network.remotes.keys().filter(|_| network.policies.is_some());
    let routers = network.routers.keys().chain(remotes).map(|mac| element![*mac]).collect();
    let elements = Elements::from([(ROUTERS.to_owned(), routers)]);
    Rules { ruleset, elements, ..Rules::default() }
}

/// The source MACs of traffic that other hosts' routers forward here.
const ROUTERS: &str = "egress_routers";
/// The mark of packets that leave through another host.
const MARK: u32 = 0x4000_0000;
/// Set in the marks of the routing mesh's replies, whose other bits are a hash.
const MESH_BIT: u32 = 0x8000_0000;
/// The base of the egress routing table numbers. The low 24 bits are the VNI.
const TABLES: u32 = 0x6e00_0000;
