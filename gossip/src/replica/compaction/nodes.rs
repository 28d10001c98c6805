//! Decides which removed workers to retire.
//!
//! Retiring a worker invalidates the range grants from and to it. So a manager retires a worker
//! only when no address depends on one of those grants:
//!
//! - Every member has promised that its log shows all the grants that it uses, and that it knows of
//!   the same removals.
//! - Every grant that names the worker is overridden by a [`RingBase`](crate::RingBase) that all
//!   managers have.
//!
//! A worker that passed a range on to a member therefore stays until that range returns to a
//! manager.

use std::collections::{BTreeMap, BTreeSet};

use types::{Hash, NetworkId, NodeId};

use super::{BATCH, Replica, TAIL, batch, beyond_tail, id_of, listed_in};
use crate::body::{AdmissionMethod, Kind, RangeGrantBody, Retirement};
use crate::hlc::Hlc;
use crate::shared::Shared;
use crate::state::{ClusterState, Network};
use crate::store::admission_in;

/// The parts of the state whose change can make more workers retirable.
#[derive(PartialEq)]
pub(super) struct SearchInput {
    retired: Option<Hash>,
    removed: Hash,
    networks: Shared<BTreeMap<NetworkId, Network>>,
    lowest_manager: Option<NodeId>,
}

impl Replica {
    /// The next list of workers that this manager removed, if enough of those removals are old to
    /// make a batch. The manager with the lowest id also lists the workers that left by themselves.
    pub(super) fn old_nodes(&mut self, state: &ClusterState) -> Option<Retirement> {
        if state.removed.len() < TAIL + BATCH {
            return None;
        }
        let removed = state.removed_digest();
        let input = Some(SearchInput {
            retired: state.retired.digest,
            removed,
            networks: state.networks.clone(),
            lowest_manager: state.managers().next().map(|manager| manager.id),
        });
        if self.compaction.no_nodes_to_list == input
            || !have_all_promised(state, removed)
            || !self.is_agreed(state)
        {
            return None;
        }
        let nodes = batch(self.retirable(state).into_iter());
        if nodes.is_empty() {
            self.compaction.no_nodes_to_list = input;
            return None;
        }
        let mut tokens = BTreeMap::new();
        for record in self.store.logs().flat_map(|(_, log)| log.of_kind(Kind::Admission)) {
            if let Some(admission) = admission_in(record)
                && let AdmissionMethod::Token(token) = admission.via
                && state.tokens.contains_key(&token)
                && self.store.was_manager(record.origin)
            {
                tokens.insert(admission.key.id(), token);
            }
        }
        let mut list = Retirement::default();
        for node in nodes {
            list.nodes.entry(tokens.get(&node).copied()).or_default().insert(node);
        }
        Some(list)
    }

    /// The workers that this manager may list, oldest first.
    fn retirable(&self, state: &ClusterState) -> Vec<NodeId> {
        let mut removed_at: BTreeMap<NodeId, Hlc> = BTreeMap::new();
        for record in self.store.logs().flat_map(|(_, log)| log.of_kind(Kind::Removal)) {
            let Some(node) = id_of(record).map(NodeId::from_bytes) else { continue };
            let is_valid =
                state.removed.get(&node).is_some_and(|removal| removal.by.contains(&record.origin));
            if is_valid && !self.store.was_manager(node) {
                let at = removed_at.entry(node).or_insert(record.hlc);
                *at = record.hlc.min(*at);
            }
        }
        let is_lowest = state.managers().next().is_some_and(|manager| manager.id == self.node);
        let needed = needed_by_rings(state);
        let mut nodes = beyond_tail(removed_at);
        nodes.retain(|node| {
            let by = &state.removed[node].by;
            let has_left = by.contains(node) && !by.iter().any(|by| state.is_manager(*by));
            (by.contains(&self.node) || (is_lowest && has_left)) && !needed.contains(node)
        });
        // Add the workers that this manager removed and another manager has already retired. This
        // log can drop their removals only if it lists them too.
        if let Some(log) = self.store.log(self.node) {
            let listed = listed_in(log);
            let own = log.of_kind(Kind::Removal).filter_map(id_of);
            let own = own.filter(|id| !listed.contains(&(Kind::Removal as u16, *id)));
            let own: BTreeSet<_> = own.map(NodeId::from_bytes).collect();
            nodes.extend(own.intersection(&state.retired.nodes));
        }
        nodes
    }
}

fn have_all_promised(state: &ClusterState, removed: Hash) -> bool {
    state.forked.is_empty()
        && state.removed.values().all(|removal| removal.is_settled)
        && state
            .nodes
            .values()
            .all(|node| node.promise.as_ref().is_some_and(|promise| promise.removed == removed))
}

/// The donors and recipients of the grants that may still decide who owns an index.
fn needed_by_rings(state: &ClusterState) -> BTreeSet<NodeId> {
    let signed = state.range_grants.values().map(|grant| &grant.signed.grant);
    let mut children: BTreeMap<Option<Hash>, Vec<&RangeGrantBody>> = BTreeMap::new();
    for grant in signed.chain(state.reclaimed.values()) {
        if state.has_ring(grant.ring) {
            children.entry(grant.parent).or_default().push(grant);
        }
    }
    let bases = state.retired.bases.iter().map(|(id, base)| (Some(*id), base.generation));
    let mut open: Vec<_> = bases.chain([(None, 0)]).collect();
    let mut needed = BTreeSet::new();
    while let Some((parent, generation)) = open.pop() {
        for grant in children.remove(&parent).unwrap_or_default() {
            if !state.retired.overrides(grant.ring, generation, &[(grant.first, grant.last)]) {
                needed.extend([grant.from, grant.to]);
                open.push((Some(grant.id()), generation));
            }
        }
    }
    needed
}
