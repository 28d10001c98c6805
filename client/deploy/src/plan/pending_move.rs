//! Changes the records of a pending move's services to its new node.

use api::types::{Deployment, PendingMove};

use crate::model::{Node, World, rank_key};

/// Applies the pending move, if there is one. A repetition changes nothing.
pub(crate) fn follow_pending(world: &mut World) {
    let Some(PendingMove { from, to, services, slot }) = &world.moves.pending else { return };
    let Some(new) = world.nodes.get(to) else { return };
    for record in world.deployments.values_mut().filter(|record| services.contains(&record.service))
    {
        match (world.nodes.get(from), slot) {
            (old, Some(slot)) => move_slot(record, *slot, old, new),
            (Some(old), None) => move_all(record, old, new),
            // The old node was removed before its records were rewritten.
            (None, None) => {
                if record.lost_data.remove(from) {
                    record.data.insert(to.clone(), String::new());
                }
            }
        }
    }
}

fn move_all(record: &mut Deployment, old: &Node, new: &Node) {
    let (from, to) = (&old.name, &new.name);
    let has_siblings = record.slots.values().any(|node| node == to);
    if let Some(count) = record.nodes.remove(from) {
        let placed = record.nodes.get(to).copied();
        let total =
            if has_siblings { placed.unwrap_or(0) + count } else { placed.unwrap_or(count) };
        record.nodes.insert(to.clone(), total);
    }
    if record.data.remove(from).is_some() {
        record.data.entry(to.clone()).or_default();
    }
    if let Some(rank) = record.data_ranks.remove(&rank_key(&old.id)) {
        let siblings = record.data_ranks.get(&rank_key(&new.id)).filter(|_| has_siblings);
        let oldest = siblings.map_or(rank, |other| rank.min(*other));
        record.data_ranks.insert(rank_key(&new.id), oldest);
    }
    for node in record.slots.values_mut().filter(|node| *node == from) {
        node.clone_from(to);
    }
    record.containers.remove(from);
    record.replaced.insert(from.clone());
    record.replaced.remove(to);
}

/// Moves one slot. `old` keeps other slots, so it is not marked as replaced: the slot's parked
/// container is known by its old data. A removed node has taken the others' data with it.
fn move_slot(record: &mut Deployment, slot: u32, old: Option<&Node>, new: &Node) {
    let to = &new.name;
    if record.slots.insert(slot, to.clone()).as_ref() == Some(to) {
        return;
    }
    *record.nodes.entry(to.clone()).or_default() += 1;
    record.data.entry(to.clone()).or_default();
    record.replaced.remove(to);
    let Some(old) = old else { return };
    if let Some(count) = record.nodes.get_mut(&old.name) {
        *count = count.saturating_sub(1);
    }
    if let Some(&rank) = record.data_ranks.get(&rank_key(&old.id)) {
        record.data_ranks.entry(rank_key(&new.id)).or_insert(rank);
    }
}
