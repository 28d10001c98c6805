//! Decides whether the host names of a network's containers resolve to IPv4 only.

use api::compose;
use gossip::{ClusterState, Network};
use keeper_types::CREATED_IN_LABEL;

/// Whether a container's own host name omits its IPv6 address on a dual-stack network.
///
/// glibc prefers that address, so a server that binds to its host name would refuse IPv4 clients.
/// The address is listed only if the network's creator has asked for IPv6.
pub fn has_ipv4_only_hostname(network: &Network, state: &ClusterState) -> bool {
    let (Some(_), Some(subnet6)) = (network.body.subnet4, network.body.subnet6) else {
        return false;
    };
    // Files and Docker give a network AAAA records only on request. `network create` does so by
    // default, so there only a subnet of the user's own is a request.
    let labels = &network.settings.labels;
    let asks_for_ipv6 = labels.contains_key(compose::PROJECT)
        || labels.contains_key(CREATED_IN_LABEL)
        || !state.genesis.ula.contains(&subnet6);
    network.settings.ipv4_only_dns || !asks_for_ipv6
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn own_host_name_has_ipv6_only_on_request() {
        let from_pool = "10.0.0.0/24,fd12:3456:789a:1::/64";
        let given = "10.0.0.0/24,fd77::/64";
        for (subnets, label, ipv4_only_dns, expected) in [
            (from_pool, None, false, true),
            (from_pool, Some(compose::PROJECT), true, true),
            (from_pool, Some(compose::PROJECT), false, false),
            (from_pool, Some(CREATED_IN_LABEL), false, false),
            (given, None, false, false),
            (given, None, true, true),
            ("fd12:3456:789a:1::/64", None, true, false),
        ] {
            let mut cluster = Cluster::new(1);
            let id = cluster.network(0, "app", subnets);
            let settings = &mut cluster.state.networks.get_mut(&id).expect("created").settings;
            settings.labels.extend(label.map(|key| (key.to_owned(), "x".to_owned())));
            settings.ipv4_only_dns = ipv4_only_dns;
            let found = has_ipv4_only_hostname(&cluster.state.networks[&id], &cluster.state);
            assert_eq!(found, expected, "{subnets} {label:?} {ipv4_only_dns}");
        }
    }
}
