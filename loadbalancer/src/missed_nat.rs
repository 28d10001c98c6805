//! Drops a segment for a published port that has missed the host's DNAT. The client then retries,
//! whereas the host would reset the connection.
//!
//! A SYN can miss it while the table is replaced. A FIN misses it if its conntrack entry is lost,
//! because a FIN creates none. Only the first FINs are dropped, in case the entry never returns.

use nft::{DYNAMIC_SET_SIZE, Rules, SharedChain, element};

use crate::service::{IpFamily, PortMapping, Protocol};

/// Declares the sets and chains in the host's table.
pub(crate) fn declare(table: &mut Rules) {
    // A transparent proxy receives connections to other hosts here.
    let mut published =
        vec!["ct status dnat accept".to_owned(), "fib daddr type != local accept".into()];
    for (d, ip) in [("4", "ip"), ("6", "ip6")] {
        table.set(format!("mesh_tcp{d}"), "type inet_service");
        table.set(format!("mesh_tcp_at{d}"), format!("type ipv{d}_addr . inet_service"));
        published.push(format!("meta nfproto ipv{d} tcp dport @mesh_tcp{d} goto mesh_missed_drop"));
        published.push(format!("{ip} daddr . tcp dport @mesh_tcp_at{d} goto mesh_missed_drop"));
    }
    table.chain("mesh_missed_port", None, published);
    table.chain("mesh_missed_drop", None, ["tcp flags & syn == syn drop", "goto mesh_missed_fin"]);
    declare_fin_drops(table);
    let missed = [
        "tcp flags & (syn | ack) == syn goto mesh_missed_port",
        "ct state invalid tcp flags & fin == fin goto mesh_missed_port",
    ];
    table.chain("mesh_missed", Some("type filter hook input priority -10"), missed);
}

/// Adds the rules of a network's router, for the FINs that the host sends to a VIP. They must precede
/// the rule that rejects packets without DNAT.
pub(crate) fn declare_in_network(table: &mut Rules) {
    declare_fin_drops(table);
    let is_missed = "ct state invalid tcp flags & fin == fin";
    let rules = [("4", "ip"), ("6", "ip6")]
        .map(|(d, ip)| format!("{is_missed} {ip} daddr @vip_all{d} jump mesh_missed_fin"));
    table.share(SharedChain::FORWARDED, rules);
}

/// Declares the chain that drops a client's first FINs.
fn declare_fin_drops(table: &mut Rules) {
    let rules = [("4", "ip"), ("6", "ip6")].map(|(d, ip)| {
        let limits = format!("size {DYNAMIC_SET_SIZE}; flags dynamic,timeout; timeout 1m");
        table.set(
            format!("mesh_missed_fin{d}"),
            format!("type ipv{d}_addr . inet_service; {limits}"),
        );
        let first = "limit rate 1/hour burst 6 packets";
        format!("update @mesh_missed_fin{d} {{ {ip} saddr . tcp sport {first} }} drop")
    });
    table.chain("mesh_missed_fin", None, rules);
}

/// Adds a port that the host forwards in `family`.
pub(crate) fn add_port(table: &mut Rules, family: IpFamily, published: &PortMapping) {
    if published.protocol != Protocol::Tcp {
        return;
    }
    let d = family.digit();
    let port = published.port;
    match published.host_ip.filter(|address| !address.is_unspecified()) {
        Some(address) => table.element(format!("mesh_tcp_at{d}"), element![address, port]),
        None => table.element(format!("mesh_tcp{d}"), element![port]),
    }
}
