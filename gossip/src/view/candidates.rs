//! Finds all valid records for one endpoint id, in whichever logs they are, without a search
//! through the logs.

use std::collections::BTreeMap;

use imbl::OrdSet;
use types::{EndpointId, NodeId};

use crate::body::Kind;
use crate::record::Record;
use crate::store::Store;

/// The changed records of one kind, by endpoint id and origin. `None` stands for a deleted or
/// invalid one.
#[derive(Default)]
pub(super) struct ChangedRecords<'a>(BTreeMap<(EndpointId, NodeId), Option<&'a Record>>);

impl<'a> ChangedRecords<'a> {
    pub(super) fn insert(&mut self, record: &'a Record, is_valid: bool) {
        if let Ok(id) = record.key().try_into() {
            self.0.insert((EndpointId::from_bytes(id), record.origin), is_valid.then_some(record));
        }
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = EndpointId> {
        self.0.keys().map(|(id, _)| *id)
    }
}

/// The valid records of one kind that the state does not show, by endpoint id and origin. They may
/// be shown after another change.
#[derive(Clone, Default)]
pub(super) struct Candidates(OrdSet<(EndpointId, NodeId)>);

impl Candidates {
    pub(super) fn insert(&mut self, id: EndpointId, origin: NodeId) {
        self.0.insert((id, origin));
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = EndpointId> {
        self.0.iter().map(|(id, _)| *id)
    }

    /// Removes the candidates for `id`, and returns all valid records for that id. They come from
    /// the candidates, the record `shown` so far, and the `changed` records.
    pub(super) fn take<'a>(
        &mut self,
        store: &'a Store,
        (kind, id): (Kind, EndpointId),
        shown: Option<NodeId>,
        changed: &ChangedRecords<'a>,
    ) -> Vec<&'a Record> {
        let [first, last] = [0, u8::MAX].map(|byte| (id, NodeId::from_bytes([byte; 16])));
        let origins: Vec<_> = self.0.range(first..=last).map(|(_, origin)| *origin).collect();
        for origin in &origins {
            self.0.remove(&(id, *origin));
        }
        let unchanged = origins.into_iter().chain(shown);
        let unchanged = unchanged.filter(|origin| !changed.0.contains_key(&(id, *origin)));
        let unchanged = unchanged.filter_map(|origin| record_of(store, origin, kind, id));
        unchanged.chain(changed.0.range(first..=last).filter_map(|(_, record)| *record)).collect()
    }
}

/// The current record of `origin` about one endpoint.
pub(super) fn record_of(
    store: &Store,
    origin: NodeId,
    kind: Kind,
    id: EndpointId,
) -> Option<&Record> {
    store.log(origin)?.get(&(kind as u16, id.as_bytes().to_vec()))
}
