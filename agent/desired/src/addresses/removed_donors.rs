//! Decides which range grants stay valid after their donor is removed.
//!
//! The grants that a removed node made are reclaimed with the rest of that node's ranges. Such a
//! grant stays valid only in these cases:
//!
//! - A member has copied it, for itself or as an ancestor of another grant.
//! - Its range was reclaimed from a removed node. Those addresses must not revert to an earlier
//!   owner and be reclaimed again.
//! - A removed node assigned a VIP from it. The service holds that VIP only while that node is the
//!   owner.

use std::collections::BTreeSet;

use gossip::{ClusterState, Hash, NodeId, RingId};
use ipam::subnet;
use ipnet::IpNet;

/// Tells which range grants of a cluster state are valid.
#[derive(Debug)]
pub struct ValidGrants<'a> {
    state: &'a ClusterState,
    /// Grants that are valid even if no member has a copy.
    for_removed: BTreeSet<Hash>,
}

impl<'a> ValidGrants<'a> {
    /// Evaluates the grants of a cluster state.
    pub fn new(state: &'a ClusterState) -> Self {
        let vips = vips_of_removed(state);
        let of_vips = state.range_grants.iter().filter(|(_, known)| {
            let grant = &known.signed.grant;
            let mut from_first = vips.range((grant.ring, grant.to, grant.first)..);
            from_first.next().is_some_and(|vip| *vip <= (grant.ring, grant.to, grant.last))
        });
        let of_reclaimed = state.reclaimed.values().filter_map(|grant| grant.parent);
        let mut for_removed = BTreeSet::new();
        for tip in of_reclaimed.chain(of_vips.map(|(id, _)| *id)) {
            let mut next = Some(tip);
            while let Some(id) = next.filter(|id| for_removed.insert(*id)) {
                next = state.range_grants.get(&id).and_then(|grant| grant.signed.grant.parent);
            }
        }
        Self { state, for_removed }
    }

    /// Whether a grant is valid. A grant is always valid if its donor has not been removed.
    pub fn is_valid(&self, id: &Hash, grant: &gossip::RangeGrant) -> bool {
        !self.state.removed.contains_key(&grant.signed.grant.from)
            || grant.logs.iter().any(|log| self.state.nodes.contains_key(log))
            || self.for_removed.contains(id)
    }
}

/// VIPs, each as its ring, the removed node that claims it, and its index.
pub type VipsOfRemoved = BTreeSet<(RingId, NodeId, u128)>;

/// The VIPs that removed nodes assigned to services that still exist.
pub fn vips_of_removed(state: &ClusterState) -> VipsOfRemoved {
    let claims = state.services.values().flat_map(|service| &service.vips);
    let of_removed = claims.filter(|claim| state.removed.contains_key(&claim.at.1));
    let placed = of_removed.filter_map(|claim| {
        let body = &state.networks.get(&claim.network)?.body;
        let (ring, net) = if claim.address.is_ipv4() {
            (RingId::Addresses4(claim.network), IpNet::from(body.subnet4?))
        } else {
            (RingId::Addresses6(claim.network), IpNet::from(body.subnet6?))
        };
        Some((ring, claim.at.1, subnet::index(net, claim.address)?))
    });
    placed.collect()
}
