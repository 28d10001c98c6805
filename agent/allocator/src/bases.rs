//! Restates a manager's ranges as [`RingBase`] records once many removed nodes have owned them.
//!
//! A range that passes through short-lived hosts gains two grants per host, and every later owner
//! copies them all. A base replaces that history and joins adjacent ranges. It changes no index's
//! owner: its writer owns all that it lists, and writes it under the same lock as a grant. The
//! removed nodes can then be retired.
//!
//! Like a reclamation, a base is lost if a manager that has not received it removes or demotes its
//! writer, and the grants cut from it are then invalid. So a base is written only while all
//! managers are reachable.

use std::collections::BTreeSet;

use desired::addresses::{Rings, Space, to_holder};
use gossip::{Body as _, ClusterState, Hash, Members, NodeId, RingBase};
use tracing::info;

use super::reclaim::{self, ReclaimProgress};
use super::{AddressError, Allocator};

impl Allocator {
    /// Writes the bases that are due on this manager.
    ///
    /// # Errors
    /// A record cannot be written.
    pub(super) async fn write_bases(&self, done: &mut ReclaimProgress) -> Result<(), AddressError> {
        let state = self.state();
        if state.removed.len() < MIN_REMOVED {
            return Ok(());
        }
        let reservations = self.reservations.clone().lock_owned().await;
        let state = self.state();
        let input = Some((state.removed_digest(), state.reclaimed.len()));
        // Wait for every member's reclaim promise. The promises guarantee that no member uses a
        // grant that this node lacks.
        if done.bases_checked == input || !reclaim::is_ready(&state) {
            return Ok(());
        }
        if !are_managers_alive(&state, &self.gossip.members().borrow(), self.id()) {
            return Ok(());
        }
        let bases = due(&state, self.id());
        if !bases.is_empty() {
            self.write_locked(reservations, bases.iter().map(RingBase::draft).collect()).await?;
            info!(records = bases.len(), "compacted the history of this node's address ranges");
        }
        done.bases_checked = input;
        Ok(())
    }
}

fn are_managers_alive(state: &ClusterState, members: &Members, own: NodeId) -> bool {
    let is_alive = |id| members.is_alive(id);
    state.managers().all(|manager| manager.id == own || is_alive(manager.id))
}

/// A base for each ring in which `node` owns ranges that removed nodes once owned. Empty if there
/// are fewer than [`MIN_OWNERS`] such nodes.
fn due(state: &ClusterState, node: NodeId) -> Vec<RingBase> {
    let mut bases = Vec::new();
    let mut removed = BTreeSet::new();
    for space in Rings::usable(state, node).all() {
        let former = removed_owners(state, &space, node);
        if !former.is_empty() && space.ring.contests().is_empty() {
            removed.extend(former);
            bases.extend(restate(state, &space, node));
        }
    }
    if removed.len() < MIN_OWNERS { Vec::new() } else { bases }
}

/// The removed nodes in the chains of grants that lead to `node`.
fn removed_owners(state: &ClusterState, space: &Space, node: NodeId) -> BTreeSet<NodeId> {
    let mut owners = BTreeSet::new();
    let mut seen = BTreeSet::new();
    for segment in space.ring.spans_of(to_holder(node)) {
        let mut next = segment.tip.map(|tip| Hash::from_bytes(tip.0));
        while let Some(id) = next.filter(|id| seen.insert(*id)) {
            let signed = state.range_grants.get(&id).map(|grant| &grant.signed.grant);
            let Some(grant) = signed.or_else(|| state.reclaimed.get(&id)) else { break };
            owners.extend(Some(grant.from).filter(|from| state.removed.contains_key(from)));
            next = grant.parent;
        }
    }
    owners
}

/// The next generation of bases, which list all ranges that `holder` owns in a ring.
fn restate(state: &ClusterState, space: &Space, holder: NodeId) -> Vec<RingBase> {
    let mut ranges: Vec<(u128, u128)> = Vec::new();
    for span in space.ring.spans_of(to_holder(holder)).map(|segment| segment.span) {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == span.first() => *last = span.last(),
            _ => ranges.push((span.first(), span.last())),
        }
    }
    let ring = space.id;
    let earlier = state.retired.bases.values().filter(|base| base.ring == ring);
    let generation = earlier.map(|base| base.generation).max().unwrap_or(0).saturating_add(1);
    let base = |part: &[_]| RingBase { ring, generation, holder, ranges: part.to_vec() };
    ranges.chunks(RingBase::MAX).map(base).collect()
}

/// A cluster that has removed fewer nodes writes no base.
const MIN_REMOVED: usize = 64;
/// The minimum number of removed former owners for which new bases are written.
const MIN_OWNERS: usize = 32;
