//! Applies [`Retired`] to the store: forgets retired nodes, and the dead records that no live root
//! covers.
//!
//! Other dead records stay until their origin leaves them out of its log, so that every head
//! remains provable.

use std::sync::Arc;

use types::{Hash, NodeId};

use super::Store;
use crate::body::{Body, Kind, Manifest, Removal};
use crate::log::Log;
use crate::record::Record;
use crate::retired::Retired;

impl Store {
    /// What [`retire`](Self::retire) was last called with.
    pub(crate) fn retired(&self) -> &Arc<Retired> {
        &self.retired
    }

    /// Drops what `retired` makes unnecessary, except the log of `own`. Returns the dropped
    /// records.
    pub(crate) fn retire(&mut self, retired: Arc<Retired>, own: NodeId) -> Vec<Record> {
        let before = std::mem::replace(&mut self.retired, retired.clone());
        let mut dropped = Vec::new();
        for node in retired.nodes.difference(&before.nodes).filter(|node| **node != own) {
            self.waiting.take(*node);
            if self.admitted.get(node).is_some_and(|admitted| !admitted.manager) {
                self.admitted.remove(node);
                let log = self.logs.get_mut(node).into_iter();
                dropped.extend(log.flat_map(|log| log.close(|_| false)));
                self.logs.remove(node);
                self.forks.remove(node);
            }
        }
        // Apply the admissions again if a node is no longer retired. That happens when the writer
        // of a retirement is removed by a manager that had not received the retirement.
        if !before.nodes.is_subset(&retired.nodes) {
            let admissions = self.logs().flat_map(|(_, log)| log.of_kind(Kind::Admission));
            for admission in admissions.cloned().collect::<Vec<_>>() {
                self.admit(&admission);
            }
        }
        // Repeat, because dropping a record of a closed log can uncover an earlier one with the
        // same key.
        loop {
            let dead = self.logs().flat_map(|(origin, log)| self.uncovered_dead(origin, log));
            let dead: Vec<_> = dead.collect();
            if dead.is_empty() {
                return dropped;
            }
            dead.iter().for_each(|record| self.forget(record));
            dropped.extend(dead);
        }
    }

    fn uncovered_dead(&self, origin: NodeId, log: &Log) -> Vec<Record> {
        if self.is_closed(origin) {
            log.live()
                .filter(|record| self.retired.is_dead_in_closed_log(record))
                .cloned()
                .collect()
        } else {
            log.strays().filter(|record| self.retired.is_dead(record)).cloned().collect()
        }
    }

    /// Whether `record` is dead, and would be stored as a stray or wait for an admission.
    pub(super) fn is_obsolete(&self, record: &Record) -> bool {
        let origin = record.origin;
        if self.key_of(origin).is_none() {
            return self.retired.nodes.contains(&origin);
        }
        record.is_authority()
            && !self.is_closed(origin)
            && self.log(origin).is_some_and(|log| record.at() <= log.complete())
            && self.retired.is_dead(record)
    }

    /// Takes a record out of its log. Unlike [`discard`](Self::discard), it keeps no authority
    /// record as a stray.
    pub(crate) fn forget(&mut self, record: &Record) {
        if let Some(log) = self.logs.get_mut(&record.origin) {
            log.forget(record);
        }
    }

    /// Every node that was ever admitted as a manager.
    pub(crate) fn managers(&self) -> impl Iterator<Item = NodeId> {
        self.admitted.iter().filter(|(_, admitted)| admitted.manager).map(|(node, _)| *node)
    }

    /// Whether a removal or demotion names only manifests, and all of them are stored.
    pub(crate) fn has_manifests(&self, removal: &Record) -> bool {
        let tips =
            Removal::read(removal).and_then(|removal| removal.tips.as_deref()).unwrap_or_default();
        !tips.is_empty() && tips.iter().all(|tip| self.manifest(tip).is_some())
    }

    /// The record of the manifest with this id. The id proves its content, so any manager's copy
    /// will do.
    pub(crate) fn manifest(&self, id: &Hash) -> Option<&Record> {
        let key = (Kind::Manifest as u16, id.as_bytes().to_vec());
        let mut copies = self.managers().filter_map(|node| self.log(node)?.get(&key));
        copies.find(|record| {
            Manifest::read(record).is_some_and(|manifest| manifest.matches_key(record))
        })
    }
}
