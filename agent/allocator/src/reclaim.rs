//! Reclaims the ranges of removed nodes, without giving any address two holders.
//!
//! A member may use addresses under a removed node's grant that no other member has seen. So
//! nothing is reclaimed until every member has promised that it uses no more than its log shows:
//!
//! 1. When a member sees a removal, it writes one promise record, after its copies of all grants
//!    that it relies on. The record names the removed nodes and one manager, the successor.
//! 2. When all members have made the same promise, and the successor has their logs up to that point,
//!    the successor takes what is left.
//!
//! The invariants:
//!
//! - Every member promises, including managers and the successor. A member that is down is waited for,
//!   because it may have unique grants.
//! - A node uses a grant only after copying it to its own log, and copies none from a donor that it
//!   knows to be removed.
//! - The successor is the manager with the lowest ID. Two managers with different views may each
//!   consider themselves the successor, but each then lacks the other's promise. A node that promises to
//!   another successor reclaims nothing afterwards. What it reclaimed before is in its log, which the
//!   new successor has.
//! - Reclaiming overrides everything else that the removed key has signed or will sign. The grants
//!   under which that key held the range stay valid permanently
//!   ([`ValidGrants`](desired::addresses::ValidGrants)).
//!
//! This assumes what `node rm` asserts: the machine is off or wiped, and so is every machine that
//! only removed nodes knew of. VIPs stay with the removed node that allocated them while their
//! services list them.

#[cfg(test)]
mod model;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use desired::addresses::{
    RECLAIMED, Rings, Space, VipsOfRemoved, stated_vips, to_node, vips_of_removed,
};
use gossip::{
    Body as _, ClusterState, Draft, Hash, MemberState, Members, NodeId, RangeGrantBody,
    ReclaimPromise, Reclamation, RingId,
};
use ipam::Span;
use tracing::info;

use super::transfer::without;
use super::{AddressError, Allocator};

/// This process's progress in reclaiming.
#[derive(Debug, Default)]
pub(super) struct ReclaimProgress {
    last_promise: Option<ReclaimPromise>,
    /// The removed nodes, their VIPs and the time of the last check for ranges to reclaim.
    last_check: Option<(Hash, VipsOfRemoved, Instant)>,
    /// The digest of the removed nodes and the number of reclaimed ranges when this node last
    /// checked whether ring bases were due.
    pub(super) bases_checked: Option<(Hash, usize)>,
}

impl Allocator {
    /// Writes this node's promise. On the successor, reclaims the ranges of removed nodes once all
    /// members have promised.
    ///
    /// # Errors
    /// A record cannot be written.
    pub(super) async fn reclaim(&self, done: &mut ReclaimProgress) -> Result<(), AddressError> {
        // Hold the lock, so that no grant is copied during reclaiming.
        let _reservations = self.reservations.lock().await;
        let state = self.state();
        let Some(promise) = promise(&state) else { return Ok(()) };
        let Some(node) = state.nodes.get(&self.id()) else { return Ok(()) };
        if node.promise.as_ref() != Some(&promise) {
            if done.last_promise.as_ref() != Some(&promise) {
                self.gossip.write(vec![promise.draft()]).await?;
                done.last_promise = Some(promise);
            }
            return Ok(());
        }
        if promise.successor != self.id() {
            return Ok(());
        }
        let vips = vips_of_removed(&state);
        let lately = done.last_check.as_ref().is_some_and(|(of, with, at)| {
            (of, with) == (&promise.removed, &vips) && self.gossip.now() < *at + AGAIN
        });
        if lately || !is_agreed(&state, &promise) {
            return Ok(());
        }
        let grants = reclaimable_grants(&state, self.id());
        if !grants.is_empty() {
            let records = grants.chunks(Reclamation::MAX);
            let drafts: Vec<Draft> =
                records.map(|grants| Reclamation { grants: grants.to_vec() }.draft()).collect();
            self.gossip.write(drafts).await?;
            let from: BTreeSet<_> =
                grants.iter().map(|grant| state.node_name(grant.from)).collect();
            info!(?from, ranges = grants.len(), "reclaimed the address ranges of removed nodes");
        }
        done.last_check = Some((promise.removed, vips, self.gossip.now()));
        Ok(())
    }
}

/// The promise that every member must make; `None` if no node is removed or there is no manager.
fn promise(state: &ClusterState) -> Option<ReclaimPromise> {
    let successor = state.managers().map(|node| node.id).min()?;
    (!state.removed.is_empty())
        .then(|| ReclaimPromise { removed: state.removed_digest(), successor })
}

/// The members whose promise is missing.
fn missing(state: &ClusterState, promise: &ReclaimPromise) -> Vec<NodeId> {
    let lacks = |id: &NodeId| {
        let node = state.nodes.get(id);
        node.is_none_or(|node| node.promise.as_ref() != Some(promise))
            || state.forked.contains_key(id)
    };
    state.nodes.keys().copied().filter(lacks).collect()
}

/// Whether every member has made the current promise, and every removal is settled.
pub(super) fn is_ready(state: &ClusterState) -> bool {
    promise(state).is_some_and(|promise| is_agreed(state, &promise))
}

fn is_agreed(state: &ClusterState, promise: &ReclaimPromise) -> bool {
    missing(state, promise).is_empty() && state.removed.values().all(|removed| removed.is_settled)
}

/// Explains to the user why the ranges of removed nodes are not reclaimed yet.
pub(super) fn pending(state: &ClusterState, members: &Members) -> String {
    let Some(promise) = promise(state) else {
        return "there is no manager to reclaim its ranges".into();
    };
    let seen = |id: &NodeId| members.0.get(id).map(|member| member.state);
    let is_away = |id: &NodeId| matches!(seen(id), Some(MemberState::Down | MemberState::Unknown));
    let (away, here): (Vec<_>, Vec<_>) = missing(state, &promise).into_iter().partition(is_away);
    let names = |ids: &[NodeId]| -> String {
        ids.iter().map(|id| state.node_name(*id)).collect::<Vec<_>>().join(", ")
    };
    if !here.is_empty() && away.is_empty() {
        return format!("its ranges are reclaimed after confirmation from {}", names(&here));
    }
    if away.is_empty() {
        let unsettled = state.removed.iter().find(|(_, removed)| !removed.is_settled);
        return match unsettled {
            Some((id, _)) => format!(
                "its ranges are reclaimed once this node has all records that {} wrote before its removal",
                state.node_name(*id)
            ),
            None => format!("{} is reclaiming its ranges", state.node_name(promise.successor)),
        };
    }
    let are = if away.len() == 1 { "is" } else { "are" };
    format!("its ranges are reclaimed once {} {are} reachable again, or removed", names(&away))
}

/// The grants that transfer all ranges of removed nodes to `successor`, except VIPs.
fn reclaimable_grants(state: &ClusterState, successor: NodeId) -> Vec<RangeGrantBody> {
    let mut grants = Vec::new();
    for space in Rings::new(state).all() {
        let kept = vips(state, &space);
        for segment in space.ring.segments() {
            let from = to_node(segment.holder);
            if !state.removed.contains_key(&from) {
                continue;
            }
            let parent = segment.tip.map(|tip| Hash::from_bytes(tip.0));
            let grant = |span: Span| RangeGrantBody {
                ring: space.id,
                first: span.first(),
                last: span.last(),
                from,
                to: successor,
                parent,
                epoch: RECLAIMED,
                // The lowest serial wins, so a grant that accounts for more removals takes
                // precedence.
                serial: u64::MAX - (state.removed.len() + state.retired.nodes.len()) as u64,
            };
            grants.extend(without(segment.span, &kept).into_iter().map(grant));
        }
    }
    grants
}

fn vips(state: &ClusterState, space: &Space) -> BTreeSet<u128> {
    let (RingId::Addresses4(network) | RingId::Addresses6(network)) = space.id else {
        return BTreeSet::new();
    };
    stated_vips(state, network).filter_map(|(_, vip)| space.index(vip)).collect()
}

/// How often the successor rechecks the same removed nodes, because a member may have granted them a
/// range since.
const AGAIN: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;
    use desired::addresses::{claim_states, vips_on};
    use desired::testing::Cluster;

    fn all_promise(cluster: &mut Cluster) {
        let promise = promise(&cluster.state);
        desired::testing::edit_all(&mut cluster.state.nodes, |node| node.promise = promise.clone());
    }

    fn take(cluster: &mut Cluster) -> NodeId {
        let successor = promise(&cluster.state).expect("a node is removed").successor;
        let grants = reclaimable_grants(&cluster.state, successor);
        cluster.state.reclaimed.extend(grants.into_iter().map(|grant| (grant.id(), grant)));
        successor
    }

    #[test]
    fn the_heir_waits_for_the_same_promise_of_every_member() {
        let mut cluster = Cluster::new(4);
        assert_eq!(promise(&cluster.state), None, "no node is removed");
        cluster.remove(3);
        let wanted = promise(&cluster.state).expect("one is removed");
        assert!(cluster.state.is_manager(wanted.successor));
        assert_eq!(missing(&cluster.state, &wanted).len(), 3);
        all_promise(&mut cluster);
        assert!(is_agreed(&cluster.state, &wanted));

        let late = cluster.node(2);
        let before = cluster.state.nodes.get_mut(&late).expect("a member").promise.as_mut();
        before.expect("made").removed = Hash::of(&[]);
        assert_eq!(missing(&cluster.state, &wanted), [late], "it knows of fewer removals");
        all_promise(&mut cluster);
        desired::testing::edit_all(&mut cluster.state.removed, |removed| {
            removed.is_settled = false
        });
        assert!(!is_agreed(&cluster.state, &wanted), "not all nodes that it admitted are known");
    }

    #[test]
    fn successor_reclaims_everything_except_vips() {
        let mut cluster = Cluster::new(4);
        let app = cluster.network(3, "app", "10.0.0.0/24");
        cluster.grant(3, 2, app, (128, 254));
        let own = cluster.endpoint(2, app, "own", "10.0.0.200");
        // Claiming an address does not make a node its owner.
        let greedy = cluster.endpoint(2, app, "greedy", "10.0.0.9");
        cluster.service(3, app, "web", "10.0.0.7");
        cluster.remove(3);

        let successor = take(&mut cluster);

        let rings = Rings::new(&cluster.state);
        let space = rings.space(RingId::Addresses4(app)).expect("a ring");
        let owner = |index| space.owner(index);
        assert_eq!([owner(2), owner(9), owner(127)], [Some(successor); 3]);
        assert_eq!(owner(128), Some(cluster.node(2)), "given away before");
        assert_eq!(owner(7), Some(cluster.node(3)), "a service has it");
        let claims = claim_states(&cluster.state);
        assert!(claims[&own].is_valid() && !claims[&greedy].is_valid());
        let again = reclaimable_grants(&cluster.state, successor);
        assert!(again.is_empty(), "{again:?}");
        cluster.state.services.clear();
        assert_eq!(reclaimable_grants(&cluster.state, successor).len(), 1, "its service has ended");
    }

    #[test]
    fn late_grant_of_a_removed_key_is_rejected() {
        let mut cluster = Cluster::new(4);
        let app = cluster.network(3, "app", "10.0.0.0/24");
        cluster.remove(3);
        let owner = |cluster: &Cluster| {
            let space = Rings::new(&cluster.state).space(RingId::Addresses4(app));
            space.expect("a ring").owner(50)
        };
        // No member has copied this grant.
        cluster.sign_grant(RingId::Addresses4(app), 3, 2, (2, 254), None);
        assert_eq!(owner(&cluster), Some(cluster.node(3)));
        let successor = take(&mut cluster);
        assert_eq!(owner(&cluster), Some(successor));
        // A member copies the grant after the successor has reclaimed the range.
        cluster.grant(3, 2, app, (2, 254));
        assert_eq!(owner(&cluster), Some(successor));
    }

    #[test]
    fn reclaimed_range_survives_removal_of_all_previous_owners() {
        let mut cluster = Cluster::new(6);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ring = RingId::Addresses4(app);
        let first = cluster.grant(0, 2, app, (128, 254));
        let second = cluster.grant_in_ring(ring, 2, 3, (192, 254), Some(first));
        cluster.grant_in_ring(ring, 3, 4, (224, 254), Some(second));
        cluster.remove(4);
        let successor = take(&mut cluster);
        let n = (0..2).find(|n| cluster.node(*n) == successor).expect("a manager");
        let taken = cluster.state.reclaimed.keys().next().copied();
        cluster.grant_in_ring(ring, n, 5, (240, 254), taken);
        let runs = cluster.endpoint(5, app, "runs", "10.0.0.240");
        for earlier in [2, 3] {
            cluster.remove(earlier);
            assert!(claim_states(&cluster.state)[&runs].is_valid(), "without {earlier}");
            let again = reclaimable_grants(&cluster.state, successor);
            assert!(again.iter().all(|grant| grant.last < 224), "{again:?}");
        }
    }

    #[test]
    fn vip_survives_removal_of_all_previous_owners() {
        let mut cluster = Cluster::new(5);
        let app = cluster.network(2, "app", "10.0.0.0/24,fd00::/64");
        for ring in [RingId::Addresses4(app), RingId::Addresses6(app)] {
            let first = cluster.grant_in_ring(ring, 2, 3, (9, 9), None);
            cluster.grant_in_ring(ring, 3, 4, (9, 9), Some(first));
        }
        cluster.service(4, app, "web", "10.0.0.9,fd00::9");
        for n in [4, 3, 2] {
            cluster.remove(n);
            take(&mut cluster);
            let state = &cluster.state;
            let vips = vips_on(state, &Rings::new(state), &state.networks[&app]);
            assert_eq!(vips.values().filter(|vip| vip.is_valid()).count(), 2, "{n}: {vips:?}");
        }
        cluster.state.services.clear();
        let successor = take(&mut cluster);
        for space in Rings::new(&cluster.state).of_network(&cluster.state.networks[&app]) {
            assert_eq!(space.owner(9), Some(successor), "the service has ended");
        }
    }

    #[test]
    fn an_heir_that_is_removed_leaves_all_to_the_next() {
        let mut cluster = Cluster::new(4);
        let app = cluster.network(3, "app", "10.0.0.0/24");
        cluster.remove(3);
        let first = take(&mut cluster);
        let n = (0..2).find(|n| cluster.node(*n) == first).expect("a manager");
        cluster.remove(n);
        let second = take(&mut cluster);
        assert_ne!(first, second);
        let space = Rings::new(&cluster.state).space(RingId::Addresses4(app)).expect("a ring");
        assert_eq!(space.owners(&cluster.state).first().map(|owner| owner.0), Some(second));
        assert_eq!(space.ring.segments().count(), 1);
    }
}
