//! A network's address plan: its gateways, the range for endpoints, and reserved addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use gossip::{ClusterState, NetworkBody, NodeFacts, Role};
use ipam::{Span, subnet};
use ipnet::IpNet;

/// The gateway of a network's subnet, the same on every node.
pub fn gateway(network: &NetworkBody, net: IpNet) -> IpAddr {
    let stated = network.plan.gateways.iter().find(|gateway| is_same_family(gateway, net));
    stated.copied().unwrap_or_else(|| subnet::gateway(net))
}

/// The range for automatic allocation, as indices of the subnet.
pub(super) fn range(network: &NetworkBody, net: IpNet) -> Span {
    let range = network.plan.ranges.iter().find(|range| is_same_family(&range.addr(), net));
    let index = |address| subnet::index(net, address);
    let span =
        range.and_then(|range| Span::new(index(range.network())?, index(range.broadcast())?));
    span.unwrap_or_else(|| subnet::space(net))
}

/// The indices that no endpoint may use.
pub(super) fn reserved(network: &NetworkBody, net: IpNet) -> BTreeSet<u128> {
    let own = gateway(network, net);
    let usual = subnet::gateway(net);
    let mut reserved = subnet::reserved(net);
    reserved.retain(|index| own == usual || subnet::index(net, usual) != Some(*index));
    let others = network.plan.aux.values().copied().chain([own]);
    reserved.extend(others.filter_map(|address| subnet::index(net, address)));
    reserved
}

/// The indices of known hosts and DNS servers on a physical network. They are not allocated, but an
/// endpoint that already has one keeps it. Otherwise a node could take an endpoint's address away
/// by advertising it.
pub(super) fn host_and_dns_addresses(
    state: &ClusterState,
    network: &NetworkBody,
    net: IpNet,
) -> BTreeSet<u128> {
    let nodes = state.nodes.values().filter(|_| network.is_physical());
    let known = nodes.flat_map(|node| {
        let own = node.facts.iter().flat_map(NodeFacts::addresses).map(|own| own.ip());
        // Only managers are trusted to report the addresses of other machines.
        let resolvers = node.host_networks.resolvers.iter().copied();
        own.chain(resolvers.filter(|_| node.role == Role::Manager))
    });
    known.filter_map(|address| subnet::index(net, address)).collect()
}

/// Describes why an address is reserved.
pub fn purpose(network: &NetworkBody, net: IpNet, address: IpAddr) -> String {
    let aux = network.plan.aux.iter().find(|(_, has)| **has == address);
    match aux {
        _ if address == gateway(network, net) => "its gateway".into(),
        Some((name, _)) => format!("reserved for {name}"),
        None if address == net.network() => "its network address".into(),
        None if address == net.broadcast() => "its broadcast address".into(),
        None => "the address of a host or a DNS server".into(),
    }
}

fn is_same_family(address: &IpAddr, net: IpNet) -> bool {
    address.is_ipv4() == net.addr().is_ipv4()
}

#[cfg(test)]
mod tests {
    use gossip::AddressPlan;

    use super::*;
    use crate::testing::Cluster;

    #[test]
    fn gateway_and_aux_addresses_are_reserved() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24,fd00::/64");
        let mut body = cluster.state.networks[&app].body.clone();
        let [v4, v6] = ["10.0.0.0/24", "fd00::/64"].map(|net| net.parse().expect("a subnet"));
        assert_eq!(gateway(&body, v4).to_string(), "10.0.0.1");
        assert_eq!(reserved(&body, v4), BTreeSet::from([0, 1, 255]));

        let address = |text: &str| text.parse().expect("an address");
        body.plan = AddressPlan {
            gateways: [address("10.0.0.254"), address("fd00::9")].into(),
            ranges: ["10.0.0.0/26".parse().expect("a range")].into(),
            aux: [("nas".into(), address("10.0.0.9"))].into(),
        };
        assert_eq!(gateway(&body, v4).to_string(), "10.0.0.254");
        assert_eq!((range(&body, v4).first(), range(&body, v4).last()), (0, 63));
        let all = BTreeSet::from([0, 9, 254, 255]);
        assert_eq!(reserved(&body, v4), all, "the first address is free");
        assert_eq!(purpose(&body, v4, address("10.0.0.9")), "reserved for nas");
        body.plan.aux.insert("router".into(), address("10.0.0.1"));
        assert!(reserved(&body, v4).contains(&1), "unless somebody has it");
        assert_eq!(gateway(&body, v6).to_string(), "fd00::9");
        assert_eq!((range(&body, v6), reserved(&body, v6)), (subnet::space(v6), [0, 9].into()));
    }
}
