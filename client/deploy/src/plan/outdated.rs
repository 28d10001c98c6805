//! Finds the down nodes that miss the deployment of a global service. No other node takes their
//! place, and nothing starts or updates their containers when they return.

use std::collections::BTreeSet;

use super::jobs;
use super::observed::Observed;
use super::replica_slots::ReplicaSlot;
use crate::model::Kind;

/// The down nodes whose `replicas` may be missing or have an earlier version after the run.
pub(super) fn nodes(of: &Observed<'_>, replicas: &[ReplicaSlot<'_>]) -> BTreeSet<String> {
    if !of.service.deploy.global {
        return BTreeSet::new();
    }
    let (down, reachable): (Vec<&ReplicaSlot<'_>>, Vec<_>) =
        replicas.iter().partition(|replica| of.is_down(replica.node));
    let mut nodes = BTreeSet::from_iter(down.iter().map(|replica| replica.node.to_owned()));
    if of.service.kind == Kind::Job && jobs::records_completions(of) {
        nodes.retain(|node| !jobs::has_completed_on(of, node));
    } else if !may_change(of, &reachable) {
        nodes.retain(|node| of.recorded(node) == 0 || is_marked(of, node));
    }
    nodes
}

/// Whether an earlier run may have left `node` outdated.
fn is_marked(of: &Observed<'_>, node: &str) -> bool {
    of.world.is_outdated_list_missing
        || of.deployment.is_some_and(|record| record.outdated.contains(node))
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
    // A container that has completed may have been pruned.
    let is_unknown = of.service.kind != Kind::MayExit
        && (of.is_unfinished() || reachable.iter().all(|replica| replica.is_vacant()));
    is_unknown || replaced.next().is_some()
}
