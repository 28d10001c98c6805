//! Builds the removal or demotion of a manager whose hash chain may have gaps, because it has
//! dropped the admissions and removals of retired workers. The remover lists the hashes of the
//! records that stay valid in [`Manifest`] records.

use types::{Hash, NodeId};

use super::Replica;
use crate::body::{Body, Kind, Manifest, Removal};
use crate::chain::{Chain, MAX_TIPS};
use crate::record::{Draft, Record};
use crate::store::admission_in;

impl Replica {
    /// The drafts for the first removal or demotion of `node`: any manifests that it needs, then
    /// the record itself.
    pub(super) fn first_removal_drafts(&self, kind: Kind, node: NodeId) -> Vec<Draft> {
        let Some(records) = self.manifest_of(node) else {
            return vec![self.removal_draft(kind, node, None)];
        };
        // A manager whose records are all dead gets an empty manifest.
        let parts = records.chunks(Manifest::MAX).chain(records.is_empty().then_some(&[][..]));
        let parts = parts.take(MAX_TIPS - 1);
        let mut drafts: Vec<_> =
            parts.map(|part| Manifest { records: part.to_vec() }.draft()).collect();
        let tips = drafts.iter().map(|draft| Hash::of(&[draft.value.as_deref().unwrap_or(&[])]));
        let head = self.store.log(node).and_then(|log| log.head());
        let removal = Removal {
            node,
            head: head.map(|head| (head.epoch, head.version, head.hash())),
            // Omit the predecessor when a node removes itself. It would count as one of the tips,
            // and the chain behind it may have gaps.
            previous: self.store.authority_tip(self.node).filter(|_| node != self.node),
            tips: Some(tips.collect()),
        };
        drafts.push(Draft { kind: kind as u16, ..removal.draft() });
        drafts
    }

    /// The hashes of the authority records of `node` that are not dead. `None` if the tips of its
    /// hash chain identify them, so that no manifest is needed.
    fn manifest_of(&self, node: NodeId) -> Option<Vec<Hash>> {
        let log = self.store.log(node).filter(|_| self.store.was_manager(node))?;
        let retired = self.store.retired();
        let chain = Chain::of(log);
        let has_gaps = || chain.up_to(&chain.tips()).0.len() < chain.len();
        if retired.nodes.is_empty() && !has_gaps() {
            return None;
        }
        let records = Kind::CHAIN.into_iter().flat_map(|kind| log.of_kind(kind));
        let records =
            records.filter(|record| chain.holds(&record.hash()) && !retired.is_dead(record));
        let mut records: Vec<&Record> = records.collect();
        // Sort the admissions of removed workers last, so that they are left out first if a removal
        // cannot name all records.
        records.sort_by_cached_key(|record| {
            let admitted = admission_in(record).map(|admission| admission.key.id());
            admitted.is_some_and(|id| self.store.is_closed(id) && !self.store.was_manager(id))
        });
        Some(records.into_iter().map(Record::hash).collect())
    }
}
