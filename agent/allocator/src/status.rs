//! Reports the owners and usage of each ring, for `overlayd ipam status`.

use api::types::{RingStatus, Share};
use desired::addresses::{Rings, Space, label, to_node};
use gossip::{ClusterState, Members, NodeId};

use super::reclaim;

/// The status of every ring, with its owners sorted by name.
pub fn ring_status(state: &ClusterState, members: &Members) -> Vec<RingStatus> {
    let rings = Rings::new(state).all();
    let pending = reclaim::pending(state, members);
    rings.iter().map(|space| one(state, space, &pending)).collect()
}

fn one(state: &ClusterState, space: &Space, pending: &str) -> RingStatus {
    let owners = space.owners(state).into_iter();
    let mut shares: Vec<_> = owners.map(|(node, _)| share(state, space, node, pending)).collect();
    shares.sort_by(|a, b| a.node.cmp(&b.node));
    RingStatus { ring: label(state, space.id), shares }
}

fn share(state: &ClusterState, space: &Space, node: NodeId, pending: &str) -> Share {
    let used = space.used(state, node);
    let mut ranges: Vec<(u128, u128)> = Vec::new();
    for segment in space.ring.segments().filter(|segment| to_node(segment.holder) == node) {
        let first = segment.span.first();
        let last = segment.span.last();
        match ranges.last_mut() {
            // show adjacent grants as one range
            Some(range) if range.1.checked_add(1) == Some(first) => range.1 = last,
            _ => ranges.push((first, last)),
        }
    }
    let owned =
        ranges.iter().fold(0, |sum: u128, (a, b)| sum.saturating_add((b - a).saturating_add(1)));
    let used = used.iter().filter(|index| space.owner(**index) == Some(node)).count() as u64;
    let is_for_services = space.subnet.is_some() && owned == u128::from(used);
    let until = if is_for_services {
        "the virtual addresses that it allocated are reclaimed when their services are removed"
    } else {
        pending
    };
    Share {
        node: state.node_name(node),
        owned: owned.to_string(),
        used,
        ranges: ranges
            .iter()
            .map(|(a, b)| format!("{}-{}", space.show(*a), space.show(*b)))
            .collect(),
        removed: state.removed.contains_key(&node).then(|| until.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;

    #[test]
    fn status_lists_owners_and_merges_adjacent_ranges() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.grant(0, 1, app, (128, 191));
        cluster.grant(0, 1, app, (192, 255));
        cluster.endpoint(1, app, "web", "10.0.0.200");

        let rings = ring_status(&cluster.state, &Members::default());

        let names: Vec<_> = rings.iter().map(|ring| ring.ring.as_str()).collect();
        assert_eq!(names, ["vnis", "subnets4", "subnets6", "app/4"]);
        let share = |node: &str, owned: &str, used, range: &str| Share {
            node: node.into(),
            owned: owned.into(),
            used,
            ranges: vec![range.into()],
            removed: None,
        };
        let expected = [
            share("host0", "128", 0, "10.0.0.0-10.0.0.127"),
            share("host1", "128", 1, "10.0.0.128-10.0.0.255"),
        ];
        assert_eq!(rings[3].shares, expected);
    }
}
