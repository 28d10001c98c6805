//! Drops a SYN for a published port that has missed the host's DNAT, as it can while the table is
//! replaced. The client then retries, whereas the host would refuse it.

use nft::{Rules, element};

use crate::service::{Ip, PortMapping, Protocol};

/// Declares the sets and chains in the host's table.
pub(crate) fn declare(table: &mut Rules) {
    // A transparent proxy receives connections to other hosts here.
    let mut rules =
        vec!["ct status dnat accept".to_owned(), "fib daddr type != local accept".into()];
    for (d, ip) in [("4", "ip"), ("6", "ip6")] {
        table.set(format!("mesh_tcp{d}"), "type inet_service");
        table.set(format!("mesh_tcp_at{d}"), format!("type ipv{d}_addr . inet_service"));
        rules.push(format!("meta nfproto ipv{d} tcp dport @mesh_tcp{d} drop"));
        rules.push(format!("{ip} daddr . tcp dport @mesh_tcp_at{d} drop"));
    }
    table.chain("mesh_missed_syn", None, rules);
    let is_syn = "tcp flags & (syn | ack) == syn goto mesh_missed_syn";
    table.chain("mesh_missed", Some("type filter hook input priority -10"), [is_syn]);
}

/// Adds a port that the host forwards in the family `ip`.
pub(crate) fn add_port(table: &mut Rules, ip: Ip, published: &PortMapping) {
    if published.protocol != Protocol::Tcp {
        return;
    }
    let (d, port) = (ip.digit(), published.port);
    match published.host_ip.filter(|address| !address.is_unspecified()) {
        Some(address) => table.element(format!("mesh_tcp_at{d}"), element![address, port]),
        None => table.element(format!("mesh_tcp{d}"), element![port]),
    }
}
