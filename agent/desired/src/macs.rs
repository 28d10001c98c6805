//! Derives MAC addresses so that every node can verify their owners. Record timestamps can be
//! backdated, so a first-come rule would let a member take another endpoint's MAC.
//!
//! ```text
//! c2:hh:hh:hh:hh:hh   a node's router: a hash of the node and the network
//! d2:00:aa:bb:cc:dd   the endpoint that holds the IPv4 address aa.bb.cc.dd
//! e2:pp:pp:qq:qq:qq   the endpoint that holds an IPv6 address, on a network without IPv4
//! ```
//!
//! An `e2` MAC holds the first 2 and the last 3 bytes of the address's 8-byte host part. It is used
//! only if the 3 bytes between them are zero, as they are in the addresses that overlayd chooses.
//!
//! Only MACs outside these prefixes can be requested. For those, the first claim wins.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use gossip::{EndpointBody, Hash, MacAddr, NetworkBody, NetworkId, Node, NodeId};

/// The MAC of a node's bridge in a network. It is the source MAC of the packets that the node
/// routes into the network.
///
/// A member that generates 2^40 keys can collide with another router's MAC. [`by_seniority`]
/// decides which node keeps it.
pub fn router(node: NodeId, network: NetworkId) -> MacAddr {
    let hash = Hash::of(&[ROUTER_DOMAIN, node.as_bytes(), network.as_bytes()]);
    let [a, b, c, d, e, ..] = *hash.as_bytes();
    MacAddr([ROUTERS, a, b, c, d, e])
}

/// The order in which routers get their MACs. A manager signs the admission time, so a node cannot
/// backdate it.
pub fn by_seniority<'a>(nodes: impl Iterator<Item = &'a Node>) -> Vec<&'a Node> {
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by_key(|node| (node.admitted, node.id));
    nodes
}

/// The default MAC of an endpoint: derived from its addresses if possible, otherwise from `random`.
pub fn of_endpoint(
    network: &NetworkBody,
    ipv4: Option<Ipv4Addr>,
    ipv6: Option<Ipv6Addr>,
    random: [u8; 5],
) -> MacAddr {
    let [a, b, c, d, e] = random;
    of_addresses(network, ipv4, ipv6).unwrap_or(MacAddr([CHOSEN, a, b, c, d, e]))
}

/// The MAC that the requested addresses imply, if any.
pub fn of_wanted(network: &NetworkBody, ips: &[IpAddr]) -> Option<MacAddr> {
    let v4 = |ip: &IpAddr| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None };
    let v6 = |ip: &IpAddr| if let IpAddr::V6(ip) = ip { Some(*ip) } else { None };
    let ipv4 = ips.iter().find_map(v4);
    let ipv6 = ips.iter().find_map(v6);
    (network.subnet4.is_none() || ipv4.is_some()).then(|| of_addresses(network, ipv4, ipv6))?
}

/// Whether an endpoint may use the MAC in its record: a derived MAC must match the endpoint's
/// addresses. Duplicates are not checked.
pub fn is_fit(network: &NetworkBody, body: &EndpointBody) -> bool {
    !is_derived(body.mac) || of_addresses(network, body.ipv4, body.ipv6) == Some(body.mac)
}

/// Whether a MAC is in a range that is reserved for derived MACs, and so cannot be requested.
pub fn is_derived(mac: MacAddr) -> bool {
    [ROUTERS, BY_IPV4, BY_IPV6].contains(&mac.0[0])
}

fn of_addresses(
    network: &NetworkBody,
    ipv4: Option<Ipv4Addr>,
    ipv6: Option<Ipv6Addr>,
) -> Option<MacAddr> {
    if let Some(address) = ipv4 {
        let [a, b, c, d] = address.octets();
        return Some(MacAddr([BY_IPV4, 0, a, b, c, d]));
    }
    if network.is_physical() {
        // Derive no MAC from an IPv6 address, because other networks on the link would get the same
        // MAC.
        return None;
    }
    let index = u128::from(ipv6?) & u128::from(network.subnet6?.hostmask());
    let [a, b, 0, 0, 0, c, d, e] = u64::try_from(index).ok()?.to_be_bytes() else { return None };
    Some(MacAddr([BY_IPV6, a, b, c, d, e]))
}

const ROUTER_DOMAIN: &[u8] = b"ovl-router-mac1";
// These prefixes are all unicast and locally administered (IEEE 802c).
const ROUTERS: u8 = 0xc2;
const BY_IPV4: u8 = 0xd2;
const BY_IPV6: u8 = 0xe2;
const CHOSEN: u8 = 0x02;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Cluster;

    #[test]
    fn a_mac_follows_from_the_address_where_that_is_possible() {
        let mut cluster = Cluster::new(1);
        let both = cluster.network(0, "both", "10.0.0.0/24,fd00::/64");
        let six = cluster.network(0, "six", "fd00:0:0:1::/64");
        let wide = cluster.network(0, "wide", "fd01::/48");
        let mac = |network, text: &str| {
            let network = &cluster.state.networks[&network].body;
            let (ipv4, ipv6) = (text.split(',').next(), text.split(',').next_back());
            let mac = of_endpoint(
                network,
                ipv4.and_then(|t| t.parse().ok()),
                ipv6.and_then(|t| t.parse().ok()),
                [0; 5],
            );
            if is_derived(mac) { mac.to_string() } else { "random".into() }
        };
        assert_eq!(mac(both, "10.0.0.255,fd00::1"), "d2:00:0a:00:00:ff");
        assert_eq!(mac(six, "fd00:0:0:1:ab00::1"), "e2:ab:00:00:00:01");
        assert_eq!(mac(six, "fd00:0:0:1:ffff:0:ff:ffff"), "e2:ff:ff:ff:ff:ff");
        assert_eq!(mac(six, "fd00:0:0:1:ab00:0:100:1"), "random", "two addresses would have one");
        assert_eq!(mac(wide, "fd01:0:0:1::1"), "random");
    }

    #[test]
    fn routers_differ_by_node_and_network_and_cannot_be_chosen() {
        let ids = |n: u8| (NodeId::from_bytes([n; 16]), NetworkId::from_bytes([n; 16]));
        let ((a, app), (b, db)) = (ids(1), ids(2));
        let macs = [router(a, app), router(a, db), router(b, app), router(b, db)];
        assert_eq!(macs.iter().collect::<std::collections::BTreeSet<_>>().len(), 4);
        assert!(macs.iter().all(|mac| is_derived(*mac)));
        assert_eq!(macs[0], router(a, app));
    }
}
