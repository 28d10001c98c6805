//! Finds the members whose identity runs, or ran, on two machines.

use std::collections::BTreeMap;

use words::NodeId;

use crate::fork::Fork;
use crate::state::ForkPoint;

use super::{SignatureCache, View};

/// The proofs of members that hold, unless the node has opened a higher epoch since.
pub(super) fn derive(
    view: &mut View<'_>,
    before: &SignatureCache,
    checked: &mut SignatureCache,
) -> BTreeMap<NodeId, ForkPoint> {
    let mut forked: BTreeMap<NodeId, ForkPoint> = BTreeMap::new();
    for (record, fork) in view.own::<Fork>() {
        let node = fork.node();
        let Some(key) = view.store.key_of(node) else { continue };
        if !checked.remember(before, fork.id(), || fork.holds(&key)) {
            view.refuse(record, "it does not prove the fork that it reports");
            continue;
        }
        let epoch = view.store.log(node).map_or(0, |log| log.epoch());
        if fork.at().0 < epoch || !view.authority.members.contains_key(&node) {
            continue;
        }
        let known = forked.entry(node).or_default();
        known.at = known.at.max(fork.at());
        known.addresses.extend(&fork.addresses);
    }
    forked
}
