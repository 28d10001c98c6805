//! Finds the down nodes that miss the update of a global service. No other node replaces their
//! containers, which serve again when they return.

use std::collections::BTreeSet;

use super::observed::Observed;
use super::replica_slots::{ReplicaSlot, runs};
use crate::model::Kind;

/// The down nodes whose `replicas` may have an earlier version after the run.
pub(super) fn nodes(of: &Observed<'_>, replicas: &[ReplicaSlot<'_>]) -> BTreeSet<String> {
    if !of.service.deploy.global || of.service.kind == Kind::Job {
        return BTreeSet::new();
    }
    let (down, reachable): (Vec<&ReplicaSlot<'_>>, Vec<_>) =
        replicas.iter().partition(|replica| of.is_down(replica.node));
    let mut nodes = BTreeSet::from_iter(down.iter().map(|replica| replica.node.to_owned()));
    if !may_change(of, &reachable) {
        nodes.retain(|node| of.deployment.is_some_and(|record| record.outdated.contains(node)));
    }
    nodes
}

/// Whether the command only moves replicas, and so promises nothing about their version.
pub(super) fn only_moves(of: &Observed<'_>) -> bool {
    of.scope.rebalance || of.scope.vacate.is_some()
}

/// Whether the run may change the version, which only the `reachable` replicas show.
fn may_change(of: &Observed<'_>, reachable: &[&ReplicaSlot<'_>]) -> bool {
    if only_moves(of) {
        return false;
    }
    // A container that is only broken has the version of the others.
    let mut replaced = reachable
        .iter()
        .filter_map(|replica| replica.old)
        .filter(|old| old.version.as_ref() != Some(&of.service.version) || old.has_outdated_file);
    if of.service.kind == Kind::MayExit {
        return replaced.any(|old| runs(old) || old.parked);
    }
    of.is_unfinished()
        || reachable.iter().all(|replica| replica.is_vacant())
        || replaced.next().is_some()
}
