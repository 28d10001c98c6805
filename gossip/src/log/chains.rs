//! The records of one log by key, in a persistent map.

use std::slice;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use types::Diff;

use crate::packed_key::PackedKey;
use crate::record::Record;

/// The *chain* of each key: its records, oldest first. The last one is current. A clone shares all
/// unchanged chains.
#[derive(Clone, Debug, Default)]
pub(super) struct Chains {
    by_key: OrdMap<PackedKey, Chain>,
    /// The keys whose chains hold a superseded record, or a tombstone that becomes a hole.
    dying: OrdSet<PackedKey>,
}

/// The records of one key; never empty. Nearly all chains have one record, and need no allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Chain {
    One(Record),
    Many(Arc<Vec<Record>>),
}

impl Chain {
    fn records(&self) -> &[Record] {
        match self {
            Self::One(record) => slice::from_ref(record),
            Self::Many(records) => records,
        }
    }
}

impl Chains {
    /// The chain of `key`; empty if there is none.
    pub(super) fn get(&self, key: &PackedKey) -> &[Record] {
        self.by_key.get(key).map_or(&[], Chain::records)
    }

    /// All chains, in order of key.
    pub(super) fn values(&self) -> impl Iterator<Item = &[Record]> {
        self.by_key.values().map(Chain::records)
    }

    /// The current record of each key from `first` on, in order of key.
    pub(super) fn current_from(&self, first: PackedKey) -> impl Iterator<Item = &Record> {
        self.by_key.range(first..).filter_map(|(_, chain)| chain.records().last())
    }

    /// The current record in `self` and in `newer`, for each key whose chain differs.
    pub(super) fn changed<'a>(
        &'a self,
        newer: &'a Self,
    ) -> impl Iterator<Item = [Option<&'a Record>; 2]> {
        let changed = self.by_key.changed(&newer.by_key);
        changed.map(|(_, both)| both.map(|chain| chain?.records().last()))
    }

    /// The keys whose chains hold a superseded record, or a tombstone that becomes a hole.
    pub(super) fn dying(&self) -> Vec<PackedKey> {
        self.dying.iter().cloned().collect()
    }

    /// Changes the chain of `key`.
    pub(super) fn edit(&mut self, key: PackedKey, edit: impl FnOnce(&mut Vec<Record>)) {
        let mut records = match self.by_key.get_mut(&key) {
            None => Vec::new(),
            Some(Chain::One(record)) => vec![record.clone()],
            Some(Chain::Many(records)) => std::mem::take(Arc::make_mut(records)),
        };
        edit(&mut records);
        if records.len() > 1 || records.iter().any(|record| !record.is_lasting()) {
            self.dying.insert(key.clone());
        } else if self.dying.remove(&key).is_some() && self.dying.is_empty() {
            // Free the root node, which the set keeps after its last element is removed.
            self.dying.clear();
        }
        match records.as_slice() {
            [] => self.by_key.remove(&key),
            [record] => self.by_key.insert(key, Chain::One(record.clone())),
            _ => self.by_key.insert(key, Chain::Many(Arc::new(records))),
        };
    }
}
