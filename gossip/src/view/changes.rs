//! The difference between two stores, as the view needs it.

use std::collections::BTreeSet;

use types::NodeId;

use crate::body::Kind;
use crate::log::Log;
use crate::record::Record;
use crate::store::Store;

/// What changed since the last derivation. A superseded record is in `gone`, and its successor in
/// `added`.
#[derive(Default)]
pub(super) struct Changes<'a> {
    /// The records that are no longer live.
    pub(super) gone: Vec<&'a Record>,
    /// The records that have become live.
    pub(super) added: Vec<&'a Record>,
    /// The nodes for which the store's key or role has changed.
    pub(super) admitted: BTreeSet<NodeId>,
    /// The nodes in `admitted`, and the origins of all changed logs. A log's size, epoch and
    /// completeness can change even if its live records do not.
    pub(super) nodes: BTreeSet<NodeId>,
    /// Whether the epoch of any log has changed.
    pub(super) has_new_epoch: bool,
    /// Whether the retirements that the store has applied have changed.
    pub(super) has_new_retirements: bool,
}

impl<'a> Changes<'a> {
    /// Computes the changes from `before` to `current`. If `before` is `None`, every record counts
    /// as added.
    pub(super) fn between(before: Option<&'a Store>, current: &'a Store) -> Self {
        let mut changes = Self::default();
        match before {
            Some(before) => {
                changes.admitted.extend(before.changed_admissions(current));
                changes.has_new_retirements = before.retired() != current.retired();
                before
                    .changed_logs(current)
                    .for_each(|(origin, both)| changes.add_log(origin, both));
            }
            None => {
                changes.admitted.extend(current.admitted());
                current.logs().for_each(|(origin, log)| changes.add_log(origin, [None, Some(log)]));
            }
        }
        changes.nodes.extend(&changes.admitted);
        changes
    }

    fn add_log(&mut self, origin: NodeId, [before, current]: [Option<&'a Log>; 2]) {
        self.nodes.insert(origin);
        self.has_new_epoch |= before.map(Log::epoch) != current.map(Log::epoch);
        if let Some((before, current)) = before.zip(current) {
            for [old, new] in before.changed(current) {
                self.gone.extend(old);
                self.added.extend(new);
            }
        } else {
            self.gone.extend(before.into_iter().flat_map(Log::live));
            self.added.extend(current.into_iter().flat_map(Log::live));
        }
    }

    /// Treats all node-scope records of `nodes` as rewritten, so that they are validated again.
    pub(super) fn revalidate(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        before: &'a Store,
        current: &'a Store,
    ) {
        for (records, store) in [(&mut self.gone, before), (&mut self.added, current)] {
            records.retain(|record| !(record.is_node_scope() && nodes.contains(&record.origin)));
            let live = nodes.iter().filter_map(|node| store.log(*node)).flat_map(Log::live);
            records.extend(live.filter(|record| record.is_node_scope()));
        }
        self.nodes.extend(nodes);
    }

    /// The records that are gone or added.
    pub(super) fn records(&self) -> impl Iterator<Item = &'a Record> {
        self.gone.iter().chain(&self.added).copied()
    }

    pub(super) fn gone_of(&self, kind: Kind) -> impl Iterator<Item = &'a Record> {
        self.gone.iter().copied().filter(move |record| record.kind == kind as u16)
    }

    pub(super) fn added_of(&self, kind: Kind) -> impl Iterator<Item = &'a Record> {
        self.added.iter().copied().filter(move |record| record.kind == kind as u16)
    }
}
