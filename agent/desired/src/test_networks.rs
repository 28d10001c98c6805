//! Identifies the temporary networks of `overlayd test`. Docker, the reachability probes and
//! `status` ignore them.

use gossip::{ClusterState, Network, NodeId};

/// The name of a test network, or the prefix of that name.
pub const NAME: &str = "overlayd-test";
/// The label that tells a test network with a longer name from a user's network.
pub const LABEL: &str = "overlayd.test";

/// Whether a network exists only for a connectivity test.
pub fn is_test_network(network: &Network) -> bool {
    let name = &network.settings.name;
    name == NAME || name.starts_with(NAME) && network.settings.labels.contains_key(LABEL)
}

/// The networks that a node participates in, without test networks.
pub fn user_networks(state: &ClusterState, node: NodeId) -> impl Iterator<Item = &Network> {
    let ids = state.nodes.get(&node).into_iter().flat_map(|node| &node.participations);
    ids.filter_map(|id| state.networks.get(id)).filter(|network| !is_test_network(network))
}

/// The networks that two nodes share, without test networks.
pub fn shared_networks(
    state: &ClusterState,
    one: NodeId,
    other: NodeId,
) -> impl Iterator<Item = &Network> {
    let other = state.nodes.get(&other);
    user_networks(state, one)
        .filter(move |network| other.is_some_and(|node| node.participations.contains(&network.id)))
}

/// Whether a test is running, and the node has no other networks.
pub fn has_only_test_networks(state: &ClusterState, node: NodeId) -> bool {
    state.networks.values().any(is_test_network) && user_networks(state, node).next().is_none()
}

#[cfg(test)]
mod tests {
    use crate::testing::Cluster;

    use super::*;

    #[test]
    fn a_users_network_with_a_similar_name_is_not_a_test_network() {
        let mut cluster = Cluster::new(1);
        let id = cluster.network(0, "overlayd-test-2", "10.0.0.0/24");
        let network = cluster.state.networks.get_mut(&id).expect("a network");
        assert!(!is_test_network(network));
        network.settings.labels.insert(LABEL.into(), "true".into());
        assert!(is_test_network(network));
    }
}
