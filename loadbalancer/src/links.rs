//! The rules in the host's table that confine a published port to its `interface`.
//!
//! The port is forwarded at the interface's addresses, but Linux accepts a packet for any local
//! address on any link. These rules check the link of every packet, so an edit also cuts open
//! connections.
//!
//! Sets are filled in the order of their names. The names here sort so that a port has its links
//! before it is restricted, and is restricted before it is forwarded.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use nft::{Rules, element};

use crate::service::{IpFamily, Protocol};

/// The chain that drops the packets from other links.
pub const CHAIN: &str = "mesh_link_in";
const DROP_COUNTER: &str = "wrong_interface";

/// The links that may reach each host address, protocol and port. The host's own programs always
/// may.
pub type PortLinks = BTreeMap<(IpAddr, Protocol, u16), BTreeSet<String>>;

/// Adds the rules and elements to the host's table.
pub fn confine(table: &mut Rules, ports: &PortLinks) {
    let mut rules = vec!["ct direction reply accept".into(), r#"iifname "lo" accept"#.to_owned()];
    for (d, name) in [('4', "ip"), ('6', "ip6")] {
        let links = format!("mesh_acl_links{d}");
        let confined = format!("mesh_acl_on_link{d}");
        let types = format!("type ipv{d}_addr . inet_proto . inet_service");
        let key = format!("{name} daddr . meta l4proto . th dport");
        rules.push(format!(
            "{key} @{confined} {key} . iifname != @{links} counter name {DROP_COUNTER} drop"
        ));
        table.set(links, format!("{types} . ifname"));
        table.set(confined, types);
    }
    table.ruleset.counters.insert(DROP_COUNTER.into());
    // Runs after conntrack, and before the source lists and any DNAT.
    table.chain(CHAIN, Some("type filter hook prerouting priority -111"), rules);
    for (&(address, protocol, port), links) in ports {
        let d = IpFamily::for_address(address).digit();
        table.element(format!("mesh_acl_on_link{d}"), element![address, protocol, port]);
        for link in links {
            let allowed = element![address, protocol, port, link.as_str()];
            table.element(format!("mesh_acl_links{d}"), allowed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_sort_before_their_ports_and_those_before_the_dnat() {
        let mut table = Rules::default();
        confine(&mut table, &PortLinks::new());
        let sets = table.ruleset.sets;
        assert!(sets.values().is_sorted_by_key(|set| !set.spec.ends_with("ifname")));
        let dnat = crate::host(&crate::Host::default()).ruleset.sets;
        assert!(sets.keys().next_back() < dnat.keys().next());
    }
}
