//! Applies a [`PathLimit`]: route MTUs keep senders within it, and the bridge clamps the TCP MSS.
//!
//! Interface MTUs stay as they are. An interface drops received frames above its MTU, and other
//! hosts may have wider paths.

use ipnet::IpNet;
use nft::{Chain, Rules, Ruleset};

use crate::intent::{IPV6_MIN_MTU, NetworkIntent, PathLimit};
use crate::state::{Hop, Namespace, RouteKey};

/// Limits what a sandbox sends through its interface `device`, which has `addresses`.
pub(super) fn sandbox(
    ns: &mut Namespace,
    network: &NetworkIntent,
    device: &str,
    addresses: &[IpNet],
) {
    if let Some(limit) = network.path_limit {
        limit_routes(ns, limit, network.mtu, device, addresses);
    }
}

/// Limits what a router forwards into the network through `device`, which is on `subnets`. IPv6
/// senders ignore a Packet Too Big below the minimum MTU (RFC 8201, section 4), so a router's IPv6
/// limit is never below that minimum.
pub(super) fn router(ns: &mut Namespace, network: &NetworkIntent, device: &str, subnets: &[IpNet]) {
    if let Some(limit) = network.path_limit {
        let limit = PathLimit { ipv6: limit.ipv6.max(IPV6_MIN_MTU), ..limit };
        limit_routes(ns, limit, network.mtu, device, subnets);
    }
}

fn limit_routes(
    ns: &mut Namespace,
    limit: PathLimit,
    link_mtu: u32,
    device: &str,
    subnets: &[IpNet],
) {
    let mtu = |to: &IpNet| {
        Some(if to.addr().is_ipv4() { limit.ipv4 } else { limit.ipv6 })
            .filter(|mtu| *mtu < link_mtu)
    };
    // The route of a subnet belongs to the kernel. Routes to its two halves take precedence and
    // leave it intact.
    for subnet in subnets.iter().filter(|subnet| mtu(subnet).is_some()) {
        for half in subnet.trunc().subnets(subnet.prefix_len() + 1).into_iter().flatten() {
            let hop = Hop::on_link(device);
            ns.routes.entry(RouteKey::main(half)).or_insert(hop);
        }
    }
    for (key, hop) in ns.routes.iter_mut().filter(|(_, hop)| hop.device == device && !hop.local) {
        hop.mtu = mtu(&key.destination);
    }
}

/// The rules of the network's bridge, or `None` if the network has no path limit.
pub(super) fn bridge_rules(network: &NetworkIntent) -> Option<Rules> {
    let unfragmented = network.path_limit?.unfragmented;
    let tunnel = network.tunnel_pattern();
    // Clamp the MSS, so that TCP needs no fragments on any route. The kernel only ever lowers the
    // MSS option.
    let clamp = |direction: &str| {
        [("ip", 20 + 20), ("ip6", 40 + 20)].map(|(family, headers)| {
            let mss = unfragmented - headers;
            format!(
                r#"{direction} "{tunnel}" ether type {family} tcp flags & (syn|rst) == syn tcp option maxseg size set {mss}"#
            )
        })
    };
    let chains = [
        ("mtu_in", Chain::base("type filter hook prerouting priority -295", clamp("iifname"))),
        ("mtu_out", Chain::base("type filter hook postrouting priority filter", clamp("oifname"))),
    ];
    let chains = chains.map(|(name, chain)| (name.to_owned(), chain)).into();
    Some(Rules { ruleset: Ruleset { chains, ..Ruleset::default() }, ..Rules::default() })
}
