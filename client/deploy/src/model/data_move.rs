//! A move of services together with their data.

use std::collections::{BTreeMap, BTreeSet};

use api::types::{DataMoves, Deployment, PendingMove, UnclaimedVolume};

use super::{Container, add_unclaimed};

/// The arguments of `overlayd volume move`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MoveOptions {
    /// The name of a volume, or the full name of a service or of one of its slots.
    pub subject: String,
    /// The node whose copy moves, if several have one.
    pub from: Option<String>,
    /// The new node.
    pub to: String,
    /// Whether the volumes and paths that exist on the new node are used as they are.
    pub adopts: bool,
}

impl MoveOptions {
    /// The command line, which also finishes an interrupted move.
    pub fn command(&self) -> String {
        let Self { subject, from, to, adopts } = self;
        let from = from.as_ref().map(|node| format!(" --from {node}")).unwrap_or_default();
        let adopt = if *adopts { " --adopt" } else { "" };
        format!("overlayd volume move {subject}{from} --to {to}{adopt}")
    }
}

/// The part of a move that precedes the plan, which starts the services on the new node.
#[derive(Clone, Debug, Default)]
pub(crate) struct DataMove {
    /// Both nodes are the same if an old copy replaces data that is lost.
    pub(crate) route: PendingMove,
    /// The volumes to copy.
    pub(crate) copied: BTreeSet<String>,
    /// The volumes and paths on the new node that the user has filled.
    pub(crate) adopted: BTreeSet<String>,
    /// The slots that stay lost although others are adopted, by the key of their service.
    pub(crate) lost_slots: BTreeMap<String, BTreeSet<u32>>,
    /// The keys of the services whose replicas have all their named volumes and host paths again.
    pub(crate) restored: BTreeSet<String>,
    /// The losses that an adoption adds to those of the plan, by the key of their service.
    pub(crate) data_losses: BTreeMap<String, Vec<String>>,
    /// The volumes and paths that stay behind.
    pub(crate) originals: BTreeSet<String>,
    pub(crate) anonymous: Vec<UnclaimedVolume>,
    /// The containers on the old node, each after those that it depends on.
    pub(crate) containers: Vec<Container>,
    /// The replaced containers on the new node, as from an interrupted move in the other direction.
    pub(crate) leftovers: Vec<Container>,
    /// The services' records before the move.
    pub(crate) records: BTreeMap<String, Deployment>,
    pub(crate) before: DataMoves,
}

impl DataMove {
    /// The state to record before the first byte is copied.
    pub(crate) fn while_copying(&self) -> DataMoves {
        let mut moves = self.before.clone();
        for name in &self.copied {
            moves.unmark(&self.route.to, name);
            moves.incomplete.entry(self.route.to.clone()).or_default().insert(name.clone());
        }
        moves
    }

    /// The state whose write makes the new copy the current one.
    pub(crate) fn committed(&self) -> DataMoves {
        let PendingMove { from, to, .. } = &self.route;
        let mut moves = self.before.clone();
        for name in self.copied.iter().chain(&self.adopted) {
            moves.unmark(to, name);
        }
        for name in &self.originals {
            moves.old.entry(from.clone()).or_default().insert(name.clone());
        }
        moves.unclaimed.retain(|volume| {
            let has_left = volume.node == *from && self.originals.contains(&volume.name);
            !has_left && !self.anonymous.contains(volume)
        });
        // Nothing else says where an old anonymous volume was mounted.
        for volume in self.anonymous.iter().filter(|volume| self.originals.contains(&volume.name)) {
            moves.unclaimed.push(UnclaimedVolume { node: from.clone(), ..volume.clone() });
        }
        add_unclaimed(&mut moves, &self.anonymous);
        moves.pending = (from != to).then(|| self.route.clone());
        moves
    }

    /// Removes the containers that move from the replicas that a service's record lists.
    pub(crate) fn unlist(&self, record: &mut Deployment) {
        let PendingMove { from, slot, .. } = &self.route;
        if slot.is_none() {
            record.containers.remove(from);
        } else if let Some(ids) = record.containers.get_mut(from) {
            ids.retain(|id| self.containers.iter().all(|moved| moved.short_id() != *id));
        }
    }

    /// The lines that precede those of the plan.
    pub(crate) fn describe(&self) -> Vec<String> {
        let PendingMove { from, to, .. } = &self.route;
        let stops = self
            .containers
            .iter()
            .rev()
            .map(|old| format!("{}: stop {} on {from}", old.service, old.replica()));
        let copies = self.copied.iter().map(|name| {
            if self.before.is_old(to, name) {
                format!("{name}: delete the old copy on {to}, and copy from {from} to {to}")
            } else {
                format!("{name}: copy from {from} to {to}")
            }
        });
        let adoptions = self.adopted.iter().map(|name| {
            if self.before.is_stale(to, name) {
                format!(
                    "{name}: adopt the copy on {to}, although it is marked as old or incomplete"
                )
            } else {
                format!("{name}: adopt the copy on {to}")
            }
        });
        stops.chain(copies).chain(adoptions).collect()
    }
}
