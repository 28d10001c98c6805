//! Decides how much of a service's lost data an adoption restores.
//!
//! The record's `lost_data` makes the planner refuse every new replica. An adoption clears it only
//! if no replica can start without its data.

use std::collections::{BTreeMap, BTreeSet};

use api::types::Deployment;

use crate::model::{DataMove, Kind, Mount, PORTABLE_HINT, Source};
use crate::plan::observed::Observed;
use crate::plan::slots;
use crate::plan::stale_data::source;
use crate::templates::swarm::{names_task, slot_mounts};

/// The effect of an adoption on one service whose data is lost.
pub(super) struct Recovery {
    /// The slots whose data is now on the new node.
    adopted_slots: BTreeSet<u32>,
    /// The slots with data of their own that still have no copy.
    pub(super) lost_slots: BTreeSet<u32>,
    /// Whether every replica has its named volumes and host paths.
    pub(super) has_named_data: bool,
    /// A description of each anonymous volume that an adopted replica lacks. These keep no slot
    /// lost, so that all named copies can be adopted before `--start-empty` gives up the rest.
    pub(super) anonymous_losses: Vec<String>,
}

impl Recovery {
    /// `named_slot` is the slot that the subject of the command names.
    pub(super) fn assess(of: &Observed<'_>, planned: &DataMove, named_slot: Option<u32>) -> Self {
        let to = planned.route.to.as_str();
        if slot_mounts(of.service).next().is_none() {
            // A further replica may start on any node, and the copy is on one.
            let is_single = of.service.deploy.global || of.replicas() <= 1;
            return Self {
                adopted_slots: planned.route.slot.into_iter().collect(),
                lost_slots: BTreeSet::new(),
                has_named_data: is_single && has_common_volumes(of, planned),
                anonymous_losses: anonymous_losses(of, planned, &[to]),
            };
        }
        let in_use = slots::in_use(of);
        let only_slot = in_use.first().copied().filter(|_| in_use.len() == 1);
        let named_slot = named_slot.or(only_slot);
        let is_restored = |slot: &u32| {
            has_common_volumes(of, planned)
                && has_own_mounts(of, planned, *slot, named_slot == Some(*slot))
        };
        let (adopted_slots, lost_slots): (BTreeSet<u32>, BTreeSet<u32>) =
            slots::lost(of).into_iter().partition(is_restored);
        // The slots of earlier adoptions are on nodes that have no replica yet.
        let mut nodes =
            Vec::from_iter(in_use.iter().filter_map(|slot| slots::recorded_node(of, *slot)));
        nodes.retain(|node| of.recorded(node) == 0);
        nodes.extend(adopted_slots.iter().map(|_| to));
        Self {
            has_named_data: lost_slots.is_empty(),
            anonymous_losses: anonymous_losses(of, planned, &nodes),
            adopted_slots,
            lost_slots,
        }
    }

    /// Whether some slots are restored, and others are still lost.
    pub(super) fn is_partial(&self) -> bool {
        !self.adopted_slots.is_empty() && !self.lost_slots.is_empty()
    }

    /// Changes the service's record for an adoption on `node`.
    pub(super) fn apply(&self, record: &mut Deployment, node: &str) {
        record.data.entry(node.to_owned()).or_default();
        record.slots.extend(self.adopted_slots.iter().map(|slot| (*slot, node.to_owned())));
        if self.has_named_data && self.anonymous_losses.is_empty() {
            record.lost_data.clear();
        }
    }
}

/// Describes the anonymous volumes that would start empty after the removal of a node. `nodes` has
/// the node of each adopted replica. A job's next run gets new volumes anyway.
fn anonymous_losses(of: &Observed<'_>, planned: &DataMove, nodes: &[&str]) -> Vec<String> {
    let has_loss = of.deployment.is_some_and(|record| !record.lost_data.is_empty());
    if !has_loss || of.service.kind == Kind::Job {
        return Vec::new();
    }
    let mut replica_counts: BTreeMap<&str, usize> = BTreeMap::new();
    for &node in nodes {
        *replica_counts.entry(node).or_default() += 1;
    }
    let mut losses = Vec::new();
    for mount in of.service.data_mounts().filter(|mount| mount.source == Source::Anonymous) {
        for (&node, &replicas) in &replica_counts {
            if count_anonymous_copies(of, planned, node, &mount.target) < replicas {
                losses.push(format!(
                    "{mount} starts empty on {node}, which has no copy of it; if `overlayd volume \
                     ls` shows an old copy from the same replica, adopt the replica on that node; \
                     {PORTABLE_HINT}"
                ));
            }
        }
    }
    losses
}

/// The number of volumes that new replicas on `node` can mount at the anonymous `target`.
fn count_anonymous_copies(
    of: &Observed<'_>,
    planned: &DataMove,
    node: &str,
    target: &str,
) -> usize {
    let mut copies = Vec::from_iter(of.world.adoptable(of.key, node));
    copies.retain(|copy| {
        let is_current = of.world.unclaimed(of.key, node).any(|current| current.name == copy.name);
        copy.target == target && (is_current || planned.anonymous.contains(copy))
    });
    copies.len()
}

/// Whether every mount of which `slot` has its own is adopted. A host path counts only if the
/// command names the slot, because a host may have an empty directory for each slot.
fn has_own_mounts(of: &Observed<'_>, planned: &DataMove, slot: u32, is_named: bool) -> bool {
    slot_mounts(of.service).all(|mount| {
        let is_volume = matches!(mount.source, Source::Volume(_));
        (is_volume || is_named) && is_adopted(of, planned, mount, Some(slot))
    })
}

/// Whether every writable volume that the replicas of a node share is adopted.
fn has_common_volumes(of: &Observed<'_>, planned: &DataMove) -> bool {
    let is_common = |mount: &&Mount| {
        mount.writable && matches!(&mount.source, Source::Volume(name) if !names_task(name))
    };
    of.service.data_mounts().filter(is_common).all(|mount| is_adopted(of, planned, mount, None))
}

fn is_adopted(of: &Observed<'_>, planned: &DataMove, mount: &Mount, slot: Option<u32>) -> bool {
    source(of, mount, &planned.route.to, slot).is_some_and(|name| planned.adopted.contains(&name))
}
