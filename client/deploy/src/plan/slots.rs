//! Numbers the replicas of the Swarm dialect.
//!
//! A *slot* is a replica's number, from 1. A container has it in a label, and passes it on to its
//! replacement. If the source of a data mount is named by slot, each slot is tied to one node.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::text::some_of;

use super::observed::Observed;
use super::replica_slots::{ReplicaSlot, SlotNodes, runs};
use super::{jobs, migration};
use crate::model::{Container, PORTABLE_HINT, Source};
use crate::templates::swarm::{Task, slot_mounts};

/// The start of a slot's key in the record's `data_ranks`.
pub(super) const RANK_PREFIX: char = '#';

/// Finds the slots that have data of their own, and keeps one for each replica: those whose data has
/// been in use the longest, and then the lowest.
pub(super) fn with_data<'a>(of: &Observed<'a>) -> Result<SlotNodes<'a>, Failure> {
    let mut found = migration::slots(of);
    if slot_mounts(of.service).next().is_none() {
        return Ok(found);
    }
    let labelled = of.containers.iter().filter_map(|container| container.slot);
    let ranks = ranks(of);
    let mut candidates = Vec::from_iter(1..=of.service.deploy.replicas);
    candidates.extend(labelled.chain(ranks.keys().copied()));
    candidates.sort_by_key(|slot| (ranks.get(slot).copied().unwrap_or(u32::MAX), *slot));
    candidates.dedup();
    for slot in candidates {
        if found.len() < of.replicas() && !found.contains_key(&slot) {
            found.extend(find_data(of, slot)?.map(|node| (slot, node)));
        }
    }
    Ok(found)
}

/// The recorded rank of each slot whose data is in use.
pub(super) fn ranks(of: &Observed<'_>) -> BTreeMap<u32, u32> {
    let all = of.deployment.into_iter().flat_map(|record| &record.data_ranks);
    all.filter_map(|(key, rank)| Some((key.strip_prefix(RANK_PREFIX)?.parse().ok()?, *rank)))
        .collect()
}

/// The slots that the replicas have, also on removed nodes. Their numbers may have gaps. The lowest
/// numbers stand in for slots without a rank, and a service without replicas keeps all ranked ones.
pub(super) fn in_use(of: &Observed<'_>) -> BTreeSet<u32> {
    let ranks = ranks(of);
    let mut ranked = Vec::from_iter(ranks.keys().copied());
    ranked.sort_by_key(|slot| ranks[slot]);
    let count = if of.replicas() == 0 { ranked.len() } else { of.replicas() };
    let unranked = (1..=of.service.deploy.replicas).filter(|slot| !ranks.contains_key(slot));
    ranked.into_iter().chain(unranked).take(count).collect()
}

/// The slots [in use](in_use) whose data the record has on no node.
pub(super) fn lost(of: &Observed<'_>) -> BTreeSet<u32> {
    in_use(of).into_iter().filter(|slot| recorded_node(of, *slot).is_none()).collect()
}

/// The keys in `data_ranks` of the lost slots that a service with these `replicas` has scaled away.
pub(super) fn given_up_ranks(of: &Observed<'_>, replicas: &[ReplicaSlot<'_>]) -> Vec<String> {
    let has_loss = of.deployment.is_some_and(|record| !record.lost_data.is_empty());
    if !has_loss || replicas.is_empty() || replicas.len() < of.replicas() {
        return Vec::new();
    }
    let mut kept = BTreeSet::from_iter(recorded(of).map(|(slot, _)| slot));
    kept.extend(replicas.iter().filter_map(|replica| replica.slot));
    let given_up = ranks(of).into_keys().filter(|slot| !kept.contains(slot));
    given_up.map(|slot| format!("{RANK_PREFIX}{slot}")).collect()
}

/// The ranks to record for the slots of `replicas`, if slots have data of their own. A slot that
/// starts empty ranks last, even if it had data on a node that was removed.
pub(super) fn next_ranks(of: &Observed<'_>, replicas: &[ReplicaSlot<'_>]) -> BTreeMap<String, u32> {
    if slot_mounts(of.service).next().is_none() {
        return BTreeMap::new();
    }
    let before = ranks(of);
    let first_free = before.values().max().map_or(0, |highest| highest.saturating_add(1));
    let nodes = with_data(of).unwrap_or_default();
    let entries = replicas.iter().filter_map(|replica| {
        let slot = replica.slot?;
        let rank = if has_data(replica, &nodes) {
            before.get(&slot).copied().unwrap_or(first_free)
        } else {
            first_free.saturating_add(1)
        };
        Some((format!("{RANK_PREFIX}{slot}"), rank))
    });
    entries.collect()
}

fn has_volume(of: &Observed<'_>, slot: u32, node: &str) -> bool {
    let task = Task::planned(&of.world.nodes[node], Some(slot));
    slot_mounts(of.service).any(|mount| of.has_source(task, &mount.source))
}

/// Whether the record of a slot's own data still holds. It lapses once the container and the
/// volumes have been removed.
fn may_have_data(of: &Observed<'_>, slot: u32, node: &str) -> bool {
    slot_mounts(of.service).any(|mount| !matches!(mount.source, Source::Volume(_)))
        || of.is_down(node)
        || has_volume(of, slot, node)
        || of
            .containers
            .iter()
            .any(|container| container.slot == Some(slot) && container.node == node)
}

/// Whether a `slot` with data of its own is tied to another node than `node`.
pub(super) fn has_data_elsewhere(of: &Observed<'_>, slot: u32, node: &str) -> bool {
    let mut holders = recorded(of).filter(|(other, holder)| *other == slot && *holder != node);
    holders.any(|(_, holder)| may_have_data(of, slot, holder))
}

/// The node on which the record has the data of `slot`, unless that entry has lapsed.
pub(super) fn recorded_node<'a>(of: &Observed<'a>, slot: u32) -> Option<&'a str> {
    let entry = recorded(of).find(|(other, node)| *other == slot && may_have_data(of, slot, node));
    entry.map(|(_, node)| node)
}

fn find_data<'a>(of: &Observed<'a>, slot: u32) -> Result<Option<&'a str>, Failure> {
    let holders = of.containers.iter().filter(|container| container.slot == Some(slot));
    let holder = holders.min_by_key(|container| container.condition());
    if let Some(node) = recorded_node(of, slot).or(holder.map(|holder| holder.node.as_str())) {
        return Ok(Some(node));
    }
    let mut nodes = Vec::from_iter(of.nodes().filter(|node| has_volume(of, slot, node)));
    if nodes.iter().any(|node| of.eligible.contains(node)) {
        nodes.retain(|node| of.eligible.contains(node));
    }
    if nodes.len() > 1 && of.is_selected {
        return Err(Failure::new(format!("cannot tell which data of {} to use", of.key))
            .because_of(format!("{} each have a volume of slot {slot}", some_of(&nodes)))
            .hint(format!("remove the outdated copies with `docker volume rm`; {PORTABLE_HINT}")));
    }
    // Swarm needs a path on every host that may get the slot, so several of them show nothing.
    let with_paths = of.nodes_with_paths(slot);
    Ok(nodes.pop().or(with_paths.first().copied().filter(|_| with_paths.len() == 1)))
}

/// Whether `replica` is where its slot has data.
pub(super) fn has_data(replica: &ReplicaSlot<'_>, nodes: &SlotNodes<'_>) -> bool {
    replica.slot.is_some_and(|slot| nodes.get(&slot) == Some(&replica.node))
}

/// Gives each slot with data on `node` one of the first `replicas`.
pub(super) fn claim<'a>(replicas: &mut Vec<ReplicaSlot<'a>>, node: &'a str, nodes: &SlotNodes<'a>) {
    for (&slot, _) in nodes.iter().filter(|(_, other)| **other == node) {
        if replicas.iter().all(|replica| replica.slot != Some(slot)) {
            match replicas.iter_mut().find(|replica| replica.slot.is_none()) {
                Some(replica) => replica.slot = Some(slot),
                None => {
                    replicas.push(ReplicaSlot { slot: Some(slot), ..ReplicaSlot::vacant(node) })
                }
            }
        }
    }
    replicas.sort_by_key(|replica| !has_data(replica, nodes));
}

/// Keeps the best replica of each slot. An interrupted move leaves containers on two nodes.
pub(super) fn drop_duplicates(replicas: &mut Vec<ReplicaSlot<'_>>, nodes: &SlotNodes<'_>) {
    let mut ranked = replicas.clone();
    ranked.sort_by_key(|replica| {
        let is_draining = replica.containers().all(|container| container.draining);
        let is_idle = !replica.containers().any(runs);
        (
            !has_data(replica, nodes),
            is_idle,
            replica.condition(),
            is_draining,
            replica.current.is_none(),
        )
    });
    let best: BTreeMap<_, _> =
        ranked.iter().rev().map(|replica| (replica.slot, replica.node)).collect();
    replicas.retain(|replica| replica.slot.is_none() || best[&replica.slot] == replica.node);
}

/// Gives a slot to each replica that has none. A replica's `predecessors` entry is what it
/// replaces.
pub(super) fn assign(
    of: &Observed<'_>,
    replicas: &mut [ReplicaSlot<'_>],
    predecessors: &[Option<&Container>],
) {
    if !of.service.has_slots() {
        return;
    }
    let mut taken: BTreeSet<_> = replicas.iter().filter_map(|replica| replica.slot).collect();
    for (replica, old) in
        replicas.iter_mut().zip(predecessors).filter(|(replica, _)| replica.slot.is_none())
    {
        replica.slot = old.and_then(|old| old.slot).filter(|slot| taken.insert(*slot));
    }
    let running = of.containers.iter().filter(|container| runs(container));
    taken.extend(running.filter_map(|container| container.slot));
    taken.extend(jobs::completed(of).filter_map(|(_, task)| task.slot));
    // A rollout does not see the containers of other hosts.
    let unseen = recorded(of).filter(|(_, node)| of.scope.local_only && *node != of.world.local);
    taken.extend(unseen.map(|(slot, _)| slot));
    // Data may hold the identity that its replica derived from the slot.
    let has_common_data =
        of.service.data_mounts().next().is_some() && slot_mounts(of.service).next().is_none();
    for replica in replicas.iter_mut().filter(|replica| has_common_data || of.is_down(replica.node))
    {
        let former =
            recorded(of).find(|(slot, node)| *node == replica.node && !taken.contains(slot));
        replica.slot = replica.slot.or(former.map(|(slot, _)| slot));
        taken.extend(replica.slot);
    }
    let mut free = (1..).filter(|slot| !taken.contains(slot));
    replicas.iter_mut().for_each(|replica| replica.slot = replica.slot.or_else(|| free.next()));
}

/// The node of each slot. A slot that is scaled away keeps its entry if it may leave data behind.
pub(super) fn record(of: &Observed<'_>, replicas: &[ReplicaSlot<'_>]) -> BTreeMap<u32, String> {
    // A lapsed entry would apply again while its node is down, and displace a slot that has data.
    let former = recorded(of).filter(|(slot, node)| match slot_mounts(of.service).next() {
        Some(_) => may_have_data(of, *slot, node),
        None => of.service.data_mounts().next().is_some(),
    });
    let current = replicas.iter().filter_map(|replica| Some((replica.slot?, replica.node)));
    let mut slots = BTreeMap::from_iter(former.map(|(slot, node)| (slot, node.to_owned())));
    slots.extend(current.map(|(slot, node)| (slot, node.to_owned())));
    slots
}

/// The recorded slots on nodes that are still members.
pub(super) fn recorded<'a>(of: &Observed<'a>) -> impl Iterator<Item = (u32, &'a str)> {
    let slots = of.deployment.into_iter().flat_map(|record| &record.slots);
    let known = slots.filter(|(_, node)| of.world.nodes.contains_key(*node));
    known.map(|(slot, node)| (*slot, node.as_str()))
}
