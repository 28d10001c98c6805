//! Validates single records, and remembers why they were rejected.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use types::{Hash, NodeId};

use crate::body::{Body, Kind};
use crate::hlc::Hlc;
use crate::record::Record;
use crate::state::{Node, RejectedRecord};
use crate::store::Store;

use super::authority::Authority;

/// The value of a record, if it is well formed and matches the record's key.
pub(super) fn decode<B: Body>(record: &Record) -> Result<&Arc<B>, &'static str> {
    match B::read(record) {
        Some(body) if body.matches_key(record) => Ok(body),
        Some(_) => Err("its key does not match its content"),
        None if B::unknown_fields(record).is_some() => {
            Err("it has a field that needs a newer overlayd")
        }
        None => Err("malformed"),
    }
}

/// The rejected records of the kinds that are validated one at a time, each with its hash.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Rejections(OrdSet<(RejectedRecord, Hash)>);

impl Rejections {
    pub(super) fn insert(&mut self, record: &Record, reason: &str) {
        self.0.insert((RejectedRecord::new(record, reason.to_owned()), record.hash()));
    }

    pub(super) fn remove(&mut self, record: &Record) {
        let first = (RejectedRecord::new(record, String::new()), Hash::from_bytes([0; 32]));
        let place = |rejected: &RejectedRecord| (rejected.origin, rejected.version, rejected.kind);
        let wanted = place(&first.0);
        let mut found = self.0.range(first..).take_while(|(rejected, _)| place(rejected) == wanted);
        if let Some(entry) = found.find(|(_, hash)| *hash == record.hash()).cloned() {
            self.0.remove(&entry);
        }
    }

    /// The rejected records, in sorted order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &RejectedRecord> {
        self.0.iter().map(|(rejected, _)| rejected)
    }
}

/// Validates node-scope records.
pub(super) struct Validator<'a> {
    pub(super) store: &'a Store,
    /// The current members.
    pub(super) members: &'a OrdMap<NodeId, Node>,
    /// The last evaluation of the authority records. It may lack the newest workers. That is
    /// harmless, because it is used only for non-members.
    pub(super) authority: &'a Authority,
    pub(super) rejections: &'a mut Rejections,
}

impl Validator<'_> {
    /// The value of a record, if it is valid. Otherwise the reason is noted, unless the record is
    /// merely ignored.
    ///
    /// In an overfull log, only the `NodeFacts` record is valid, because peers may hold different
    /// parts of such a log.
    pub(super) fn check<'r, B: Body>(&mut self, record: &'r Record) -> Option<&'r Arc<B>> {
        self.rejections.remove(record);
        if B::KIND != Kind::NodeFacts && self.store.is_overfull(record.origin) {
            return None;
        }
        let verdict = if self.members.contains_key(&record.origin) {
            decode(record)
        } else {
            Err(self.authority.refuses_own(record)?)
        };
        verdict.inspect_err(|reason| self.rejections.insert(record, reason)).ok()
    }

    /// When a member was admitted.
    pub(super) fn admitted(&self, member: NodeId) -> Hlc {
        self.members.get(&member).map_or(Hlc(u64::MAX), |node| node.admitted)
    }
}
