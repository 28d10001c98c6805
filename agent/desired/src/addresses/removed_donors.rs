//! Which deeds count once their donor is removed.
//!
//! What a removed node gave and nobody has taken goes back with the rest of what it had. So its deed counts only while something relies on it:
//!
//! - A member has copied it, for itself or as an ancestor.
//! - What it gave was taken back from a removed node. Those addresses must not fall back to an earlier owner, to be taken back once more from
//!   under who uses them.
//! - A removed node has given a virtual address of it to a service, which has that only while its giver is the owner.

use std::collections::BTreeSet;

use gossip::{ClusterState, Hash, NodeId, RingId};
use ipam::subnet;
use ipnet::IpNet;

/// The deeds of a view that count.
#[derive(Debug)]
pub struct ReliedOn<'a> {
    state: &'a ClusterState,
    /// Those that count whoever has a copy.
    for_removed: BTreeSet<Hash>,
}

impl<'a> ReliedOn<'a> {
    /// Judges the deeds of a view.
    pub fn new(state: &'a ClusterState) -> Self {
        let vips = vips_of_removed(state);
        let of_vips = state.deeds.iter().filter(|(_, known)| {
            let deed = &known.signed.deed;
            let mut from_first = vips.range((deed.ring, deed.to, deed.first)..);
            from_first.next().is_some_and(|vip| *vip <= (deed.ring, deed.to, deed.last))
        });
        let of_reclaimed = state.reclaimed.values().filter_map(|deed| deed.parent);
        let mut for_removed = BTreeSet::new();
        for tip in of_reclaimed.chain(of_vips.map(|(id, _)| *id)) {
            let mut next = Some(tip);
            while let Some(id) = next.filter(|id| for_removed.insert(*id)) {
                next = state.deeds.get(&id).and_then(|deed| deed.signed.deed.parent);
            }
        }
        Self { state, for_removed }
    }

    /// Whether this deed of the view counts. Every deed of a donor that is not removed does.
    pub fn counts(&self, id: &Hash, deed: &gossip::Deed) -> bool {
        !self.state.removed.contains_key(&deed.signed.deed.from)
            || deed.logs.iter().any(|log| self.state.nodes.contains_key(log))
            || self.for_removed.contains(id)
    }
}

/// Virtual addresses, each as its ring, the removed node that states it, and its index.
pub type VipsOfRemoved = BTreeSet<(RingId, NodeId, u128)>;

/// The virtual addresses that removed nodes have given to services which are still there.
pub fn vips_of_removed(state: &ClusterState) -> VipsOfRemoved {
    let claims = state.services.values().flat_map(|service| &service.vips);
    let of_removed = claims.filter(|claim| state.removed.contains_key(&claim.at.1));
    let placed = of_removed.filter_map(|claim| {
        let body = &state.networks.get(&claim.network)?.body;
        let (ring, net) = match claim.address.is_ipv4() {
            true => (RingId::Addresses4(claim.network), IpNet::from(body.subnet4?)),
            false => (RingId::Addresses6(claim.network), IpNet::from(body.subnet6?)),
        };
        Some((ring, claim.at.1, subnet::index(net, claim.address)?))
    });
    placed.collect()
}
