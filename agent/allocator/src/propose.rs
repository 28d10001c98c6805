//! Suggests a free subnet, for callers that must name one before the network is created.

use desired::addresses::{Rings, ULA_PREFIX, to_holder};
use gossip::{ClusterState, NodeId, RingId};
use ipam::{Span, subnet};
use ipnet::IpNet;

use super::SubnetExclusions;

/// Suggests an unused subnet of the pool that does not overlap `avoid`, preferably one that `node`
/// owns. It is not reserved: creating the network allocates it. `random` makes concurrent callers
/// likely to get different subnets.
pub fn proposed(
    state: &ClusterState,
    node: NodeId,
    is_v6: bool,
    avoid: &SubnetExclusions,
    random: u64,
) -> Option<IpNet> {
    let (ring, pool, prefix) = if is_v6 {
        (RingId::Subnets6, IpNet::from(state.genesis.ula), ULA_PREFIX)
    } else {
        let pool = state.pool();
        (pool.ring, IpNet::from(pool.net), pool.prefix)
    };
    let space = Rings::new(state).space(ring)?;
    let used = space.used(state, node);
    let own: Vec<Span> = space.ring.spans_of(to_holder(node)).map(|part| part.span).collect();
    let avoided = avoid.indices(pool, prefix);
    let is_free = |index: &u128| {
        !used.contains(index) && !space.reserved.contains(index) && !avoided.contains(index)
    };
    let free_in = |spans: &[Span]| -> Vec<IpNet> {
        let indices = spans.iter().flat_map(|span| span.first()..=span.last()).filter(is_free);
        indices.filter_map(|index| subnet::of_pool(pool, prefix, index)).take(CHOICE).collect()
    };
    let mut free = free_in(&own);
    if free.is_empty() {
        free = free_in(&[space.ring.space()]);
    }
    let count = u64::try_from(free.len()).ok().filter(|count| *count > 0)?;
    free.get(usize::try_from(random % count).ok()?).copied()
}

/// The number of candidates to choose from.
const CHOICE: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;

    #[test]
    fn proposed_subnet_is_free_and_owned_by_this_node() {
        let mut cluster = Cluster::new(2);
        cluster.network(0, "app", "10.128.0.0/24");
        let never = vec!["10.128.1.0/25".parse().expect("a subnet")];
        let avoid = SubnetExclusions { never, ..SubnetExclusions::default() };
        let propose = |cluster: &Cluster, node, random| {
            proposed(&cluster.state, cluster.node(node), false, &avoid, random)
        };
        let first = "10.128.2.0/24".parse().ok();
        assert_eq!(propose(&cluster, 0, 0), first);
        assert_eq!(propose(&cluster, 1, 0), first, "one that owns none asks for it");
        assert_ne!(propose(&cluster, 0, 1), first);
        cluster.grant_in_ring(RingId::Subnets4, 0, 1, (16, 31), None);
        assert_eq!(propose(&cluster, 1, 0), "10.128.16.0/24".parse().ok());
        let v6 = proposed(&cluster.state, cluster.node(0), true, &SubnetExclusions::default(), 0);
        assert_eq!(v6, "fd12:3456:789a::/64".parse().ok());
    }
}
