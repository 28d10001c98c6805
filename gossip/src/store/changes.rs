//! Comparing stores: with a peer's by digest, and with an earlier clone by diff.

use types::{Diff, Hash, NodeId};

use super::Store;
use crate::log::Log;
use crate::record::Record;
use crate::wire;

impl Store {
    /// A hash over all logs, except overfull ones, of which peers may hold different parts. Cached
    /// until the next change.
    pub fn digest(&self) -> [u8; 16] {
        self.logs.digest(|| {
            let comparable = self.logs().filter(|(origin, log)| !self.exceeds_quota(*origin, log));
            let summary = |(origin, log): (NodeId, &Log)| {
                (origin, log.head().map_or((0, 0), Record::at), log.digest().truncated())
            };
            let held: Vec<_> = comparable.map(summary).collect();
            Hash::of(&[&wire::encode(&held)]).truncated()
        })
    }

    /// The old and new version of each log that may differ in `current`; [`Log::changed`] lists
    /// their records. If one store descends from a clone of the other, only the logs that were
    /// modified since are visited.
    pub fn changed_logs<'a>(
        &'a self,
        current: &'a Self,
    ) -> impl Iterator<Item = (NodeId, [Option<&'a Log>; 2])> {
        self.logs.changed(&current.logs)
    }

    /// The nodes whose key or role differs in `current`.
    pub(crate) fn changed_admissions<'a>(
        &'a self,
        current: &'a Self,
    ) -> impl Iterator<Item = NodeId> {
        self.admitted.changed(&current.admitted).map(|(node, _)| *node)
    }

    /// Whether both have the same [waiting](Self::waiting) and [rejected](Self::rejected) records.
    pub(crate) fn has_same_unaccepted(&self, other: &Self) -> bool {
        self.waiting == other.waiting && self.rejected == other.rejected
    }
}
