//! Chooses which replica slots a service keeps when it has more than it needs.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;

use super::observed::Observed;
use super::replica_slots::{ReplicaSlot, SlotNodes, runs};
use super::seniority::{self, Estimate, Seniority};
use super::slots;
use crate::model::{Container, Kind, PORTABLE_HINT, Source, State};

/// The evidence that a replica slot has the data that is in use. The fields are in order of
/// importance, and the lowest value is the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Claim<'a> {
    lacks_slot_data: bool,
    is_ineligible: bool,
    lacks_pinned_data: bool,
    is_unrecorded: bool,
    /// A container that was started manually after `down` shows which copy is in use.
    lacks_adopted_container: bool,
    seniority: Seniority,
    is_alone: bool,
    estimate: Estimate<'a>,
    presence: Presence,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Presence {
    /// A container runs, is being replaced, or ran when its node went down.
    Active,
    Stopped,
    Vacant,
}

/// Keeps the best `wanted` replica slots. `data` has the nodes with the service's data, and
/// `group_nodes` those with other members of its group. It is an error if the choice between two
/// copies is a guess.
pub(super) fn keep<'a>(
    of: &Observed<'a>,
    replicas: Vec<ReplicaSlot<'a>>,
    wanted: usize,
    data: &BTreeSet<&str>,
    slot_nodes: &SlotNodes<'_>,
    group_nodes: &BTreeSet<&str>,
) -> Result<Vec<ReplicaSlot<'a>>, Failure> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    let seniorities = seniority::of_replicas(of, &replicas);
    let has_ranks = seniorities.iter().any(|seniority| matches!(seniority, Seniority::Ranked(_)));
    for (replica, seniority) in replicas.into_iter().zip(seniorities) {
        let node = replica.node;
        let number = *counts.entry(node).and_modify(|count| *count += 1).or_insert(1);
        let is_pinned = of.pin == Some(node);
        let may_still_write = of.is_down(node) && of.service.single_writer_mount().is_some();
        let is_adopted = has_ranks
            && !of.is_deployed()
            && replica.containers().any(|container| runs(container) && !container.by_up);
        let claim = Claim {
            lacks_slot_data: !slots::has_data(&replica, slot_nodes),
            is_ineligible: !of.eligible.contains(node) && !may_still_write,
            lacks_pinned_data: !(wanted == 1 && is_pinned && data.contains(node)),
            is_unrecorded: of.is_deployed() && number > of.recorded(node),
            lacks_adopted_container: !is_adopted,
            // Without a record, a volume alone does not show that its data is in use.
            seniority: if has_ranks || of.is_deployed() { seniority } else { Seniority::Unranked },
            is_alone: !group_nodes.contains(node),
            estimate: seniority::estimate(of, replica, seniority),
            presence: presence(of, replica),
        };
        let is_draining = replica.containers().all(|container| container.draining);
        let current = replica.current.map(Container::condition);
        let quality =
            (of.is_down(node), replica.condition(), is_draining, current.is_none(), current);
        // Without a health check, the count is the only sign of a crash loop between two crashes.
        let restarts = replica.containers().map(|container| container.restarts).min();
        // An earlier crash is no reason to give up data.
        let restarts = restarts.filter(|_| seniority == Seniority::Empty);
        let place = (!is_pinned, replica.slot, node != of.world.local);
        // The rest of the group may depend on the choice that an interrupted run has made.
        let was_chosen = is_updating(replica) && group_nodes.contains(node);
        ranked.push((claim, (!was_chosen, quality, number, restarts, place), replica));
    }
    ranked.sort_by_key(|(claim, preference, _)| (*claim, *preference));
    let dropped = ranked.split_off(wanted.min(ranked.len()));
    if let Some((claim, _, kept)) = ranked.last()
        && (wanted == 1 || claim.presence == Presence::Vacant)
        && must_not_guess(of)
        && let Some((_, _, rival)) = dropped.iter().find(|(other, _, replica)| {
            other == claim && replica.node != kept.node && data.contains(replica.node)
        })
    {
        return Err(Failure::new(format!("cannot tell which data of {} to use", of.key))
            .because_of(format!("both {} and {} have a copy", kept.node, rival.node))
            .hint(format!(
                "choose with the constraint `node.hostname == NODE`, or raise `deploy.replicas`; \
                 {PORTABLE_HINT}"
            )));
    }
    Ok(ranked.into_iter().map(|(_, _, replica)| replica).collect())
}

fn presence(of: &Observed<'_>, replica: ReplicaSlot<'_>) -> Presence {
    let has_run = of.is_down(replica.node) && of.recorded(replica.node) > 0;
    if replica.containers().any(runs) || is_updating(replica) || has_run {
        Presence::Active
    } else if replica.is_vacant() {
        Presence::Vacant
    } else {
        Presence::Stopped
    }
}

/// Whether a run has created the replica slot's new container, and may have stopped its old one.
fn is_updating(replica: ReplicaSlot<'_>) -> bool {
    let is_new = |container: &Container| container.state == State::Created;
    replica.containers().any(is_new) && !replica.containers().all(is_new)
}

/// Whether the service writes lasting data, and no record says that its copies are replicas.
fn must_not_guess(of: &Observed<'_>) -> bool {
    let writes =
        of.service.data_mounts().any(|mount| mount.writable && mount.source != Source::Anonymous);
    writes && of.is_selected && of.service.kind == Kind::Server && !of.is_deployed()
}
