//! Ranks the copies of a service's data by how long they have been in use.
//!
//! A node has one copy of the named volumes and host paths, and each replica has its own anonymous
//! volumes. The record ranks both. Copies that enter service in one run have the same rank, and an
//! idle copy ranks after all that are in use. Docker names an anonymous volume when it creates it,
//! so a run ranks its new ones under placeholders, and the next change records their names.
//! An empty node is ranked only with its first container, although its data is recorded earlier.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use api::types::Deployment;

use super::observed::Observed;
use super::replica_slots::{ReplicaSlot, is_spare};
use super::{data, slots, unclaimed};
use crate::model::{Container, Node, Source, rank_key};

/// How long a replica slot's data has been in use. The lowest value is the longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Seniority {
    Ranked(u32),
    Unranked,
    /// The replica slot has no data of its own.
    Empty,
}

/// What suggests the order of the copies that the record does not rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Estimate<'a> {
    Slot(u32),
    /// The time at which the container was created.
    Created(&'a str),
    Unknown,
}

/// Sorts the replica slots of one node by their anonymous volumes, the oldest first.
pub(super) fn sort<'a>(of: &Observed<'a>, replicas: &mut [ReplicaSlot<'a>]) {
    replicas.sort_by_key(|replica| {
        let seniority = of_volumes(of, *replica);
        // Containers beyond the recorded count may be leftovers, however old they are.
        let estimate = (of.recorded(replica.node) > 1).then(|| estimate(of, *replica, seniority));
        (seniority, estimate)
    });
}

/// The seniority of each replica slot. Those of a node must be in the order of [`sort`].
pub(super) fn of_replicas<'a>(of: &Observed<'a>, replicas: &[ReplicaSlot<'a>]) -> Vec<Seniority> {
    let known = data::known_nodes(of);
    let is_anonymous = data::is_anonymous(of.service);
    let mut seen = BTreeSet::new();
    let mut unseen = Vec::from_iter(unseen_volumes(of).into_values());
    unseen.sort_unstable();
    // The oldest belongs to a down node's first replica slot, which has the node's rank.
    let mut unseen = unseen.into_iter().skip(1);
    let seniorities = replicas.iter().map(|replica| {
        let node = replica.node;
        let own = of_volumes(of, *replica);
        let is_first = seen.insert(node);
        if !is_first && of.is_down(node) {
            // An unseen volume that is older than this node's data belongs to another node.
            let volume = unseen.next().map_or(Seniority::Empty, Seniority::Ranked);
            return volume.max(recorded(of, &node_key(of, node)));
        }
        let has_data = known.contains(node) || data::has_volume(of, node);
        let has_nodes_rank = !is_anonymous
            || of.is_down(node)
            || own == Seniority::Unranked
            || unclaimed::replica_count(of, node) > 0;
        if is_first && has_data && has_nodes_rank { recorded(of, &node_key(of, node)) } else { own }
    });
    seniorities.collect()
}

/// Breaks the tie between the unranked copies of a deployed service.
pub(super) fn estimate<'a>(
    of: &Observed<'a>,
    replica: ReplicaSlot<'a>,
    seniority: Seniority,
) -> Estimate<'a> {
    let is_leftover = !replica.is_vacant() && replica.containers().all(is_spare);
    if seniority != Seniority::Unranked || !of.is_deployed() || is_leftover {
        return Estimate::Unknown;
    }
    let recorded = slots::recorded(of).find(|(_, node)| *node == replica.node);
    if let Some(slot) = replica.slot.or(recorded.map(|(slot, _)| slot)) {
        return Estimate::Slot(slot);
    }
    let created = replica.containers().map(|container| container.snapshot.created.as_str()).min();
    created.map_or(Estimate::Unknown, Estimate::Created)
}

/// The ranks to record for a service that gets these `replicas`.
pub(super) fn record<'a>(of: &Observed<'a>, replicas: &[ReplicaSlot<'a>]) -> BTreeMap<String, u32> {
    let mut before = of.deployment.map(|record| record.data_ranks.clone()).unwrap_or_default();
    for renewed in &of.service.renewed_volumes {
        before.remove(&rank_key(renewed));
    }
    let count = |node: &str| replicas.iter().filter(|replica| replica.node == node).count();
    let is_unchanged = of.nodes().all(|node| count(node) == of.recorded(node))
        && replicas.iter().all(|replica| replica.current.is_some() || of.is_down(replica.node));
    if is_unchanged || replicas.is_empty() || of.service.data_mounts().next().is_none() {
        for key in slots::given_up_ranks(of, replicas) {
            before.remove(&key);
        }
        return before;
    }
    let mut replicas = replicas.to_vec();
    sort(of, &mut replicas);
    let mut ranks = rank_in_use(of, &replicas, next_rank(&before));
    let first_idle = next_rank(&ranks);
    let known = data::known_nodes(of);
    for key in known.iter().map(|node| node_key(of, node)) {
        if let Some(rank) = before.get(&key) {
            ranks.entry(key).or_insert(first_idle.max(*rank));
        }
    }
    if replicas.iter().any(|replica| of.is_down(replica.node)) {
        ranks.extend(unseen_volumes(of));
    }
    ranks.extend(slots::next_ranks(of, &replicas));
    ranks
}

/// The ranks to record while the run may still be rolled back. No copy loses its rank yet.
pub(super) fn record_during(
    of: &Observed<'_>,
    after: &BTreeMap<String, u32>,
    replicas: &[ReplicaSlot<'_>],
) -> BTreeMap<String, u32> {
    let is_idle = |node: &&str| replicas.iter().all(|replica| replica.node != *node);
    let idle = BTreeSet::from_iter(of.nodes().filter(is_idle).map(|node| node_key(of, node)));
    let mut ranks = of.deployment.map(|record| record.data_ranks.clone()).unwrap_or_default();
    ranks.extend(after.clone().into_iter().filter(|(key, _)| !idle.contains(key)));
    ranks
}

/// The nodes of the `replicas` that have no data yet, each with the key of its rank.
pub(super) fn empty_nodes(
    of: &Observed<'_>,
    replicas: &[ReplicaSlot<'_>],
) -> BTreeMap<String, String> {
    let known = data::known_nodes(of);
    let is_empty = |node: &&str| match of.deployment {
        Some(record) if record.data.contains_key(*node) => {
            is_announced(record, &of.world.nodes[*node])
        }
        _ => !known.contains(node) && !data::has_volume(of, node),
    };
    let nodes = replicas.iter().map(|replica| replica.node).filter(is_empty);
    nodes.map(|node| (node.to_owned(), node_key(of, node))).collect()
}

/// Whether the record has data on `node` only because an unfinished run was about to create a
/// container there.
pub(super) fn is_announced(record: &Deployment, node: &Node) -> bool {
    record.unfinished
        && record.data.contains_key(&node.name)
        && !record.containers.contains_key(&node.name)
        && !record.data_ranks.contains_key(&rank_key(&node.id))
}

/// Ranks the copy on `node` as the newest, if the record has only announced it.
pub(super) fn rank_announced(record: &mut Deployment, node: &Node) {
    if is_announced(record, node) {
        record.data_ranks.insert(rank_key(&node.id), next_rank(&record.data_ranks));
    }
}

/// The anonymous volumes on `node` that the record ranks.
pub(super) fn ranked_volumes<'a>(
    of: &Observed<'a>,
    node: &str,
) -> impl Iterator<Item = &'a String> {
    let volumes = of.world.nodes[node].inventory.iter().flat_map(|host| &host.volumes);
    volumes.filter(|name| recorded(of, &rank_key(name)) != Seniority::Unranked)
}

/// The ranks of the volumes that no reachable node has. They may be in use on one that is down.
fn unseen_volumes(of: &Observed<'_>) -> BTreeMap<String, u32> {
    let mut ranks = of.deployment.map(|record| record.data_ranks.clone()).unwrap_or_default();
    ranks.retain(|key, _| !key.starts_with(slots::RANK_PREFIX));
    for node in of.nodes() {
        ranks.remove(&node_key(of, node));
        for name in ranked_volumes(of, node) {
            ranks.remove(&rank_key(name));
        }
        if !of.is_down(node) {
            for key in placeholders(of, node, &ranks) {
                ranks.remove(&key);
            }
        }
    }
    ranks
}

/// Ranks the copies of `replicas`. Those without a rank get one from `first_free` on.
fn rank_in_use<'a>(
    of: &Observed<'a>,
    replicas: &[ReplicaSlot<'a>],
    first_free: u32,
) -> BTreeMap<String, u32> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (replica, seniority) in replicas.iter().zip(of_replicas(of, replicas)) {
        let is_idle = seniority == Seniority::Unranked && of.recorded(replica.node) == 0;
        let order = (seniority, is_idle, estimate(of, *replica, seniority));
        groups.entry(order).or_default().push(*replica);
    }
    let has_anonymous_data =
        of.service.data_mounts().any(|mount| mount.source == Source::Anonymous);
    let mut ranks = BTreeMap::new();
    for ((seniority, ..), group) in groups {
        let rank = match seniority {
            Seniority::Ranked(rank) => rank,
            Seniority::Unranked | Seniority::Empty => first_free.max(next_rank(&ranks)),
        };
        for replica in group {
            ranks.entry(node_key(of, replica.node)).or_insert(rank);
            let mut kept = volumes(of, replica);
            kept.retain(|name| !of.service.renewed_volumes.contains(*name));
            if has_anonymous_data && kept.is_empty() && !of.is_down(replica.node) {
                let index = placeholders(of, replica.node, &ranks).len();
                ranks.insert(placeholder(of, replica.node, index), rank);
            }
            ranks.extend(kept.into_iter().map(|name| (rank_key(name), rank)));
        }
    }
    ranks
}

/// The seniority of a container's anonymous volumes.
pub(super) fn of_container<'a>(of: &Observed<'a>, container: &'a Container) -> Seniority {
    of_volumes(of, ReplicaSlot { current: Some(container), ..ReplicaSlot::vacant(&container.node) })
}

fn of_volumes<'a>(of: &Observed<'a>, replica: ReplicaSlot<'a>) -> Seniority {
    let seniorities = volumes(of, replica).into_iter().map(|name| recorded(of, &rank_key(name)));
    match seniorities.min() {
        Some(Seniority::Unranked) => recorded(of, &placeholder(of, replica.node, 0)),
        Some(ranked) => ranked,
        None => Seniority::Empty,
    }
}

/// The replica slot's anonymous volumes that hold data.
fn volumes<'a>(of: &Observed<'a>, replica: ReplicaSlot<'a>) -> Vec<&'a String> {
    let mounts = of.service.data_mounts().filter(|mount| mount.source == Source::Anonymous);
    let names = mounts.filter_map(|mount| {
        replica.containers().find_map(|container| container.volumes.get(&mount.target))
    });
    names.filter(|name| of.has_volume(replica.node, name)).collect()
}

fn recorded(of: &Observed<'_>, key: &str) -> Seniority {
    let rank = of.deployment.and_then(|record| record.data_ranks.get(key));
    rank.map_or(Seniority::Unranked, |rank| Seniority::Ranked(*rank))
}

fn next_rank(ranks: &BTreeMap<String, u32>) -> u32 {
    ranks.values().max().map_or(0, |highest| highest.saturating_add(1))
}

/// The key for the anonymous volumes of one of the replicas that a run adds on `node`.
fn placeholder(of: &Observed<'_>, node: &str, index: usize) -> String {
    rank_key(&format!("{index}+{}", of.world.nodes[node].id))
}

fn placeholders(of: &Observed<'_>, node: &str, ranks: &BTreeMap<String, u32>) -> Vec<String> {
    let keys = (0..ranks.len()).map(|index| placeholder(of, node, index));
    keys.take_while(|key| ranks.contains_key(key)).collect()
}

fn node_key(of: &Observed<'_>, node: &str) -> String {
    rank_key(&of.world.nodes[node].id)
}
