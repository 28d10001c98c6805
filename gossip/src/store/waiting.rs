//! The queue of records whose origin is not admitted yet.

use imbl::OrdMap;
use types::NodeId;

use crate::record::Record;

/// Records of nodes that are not admitted yet. The queue is bounded, because their signatures
/// cannot be verified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UnadmittedRecords {
    records: OrdMap<NodeId, Vec<Record>>,
    count: usize,
    len_bytes: usize,
}

impl UnadmittedRecords {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        self.records.values().flatten()
    }

    /// Queues a record. Returns `false` if the queue is full.
    pub(super) fn push(&mut self, record: &Record) -> bool {
        let of_origin = self.records.get(&record.origin);
        if of_origin.is_some_and(|records| records.contains(record)) {
            return true;
        }
        let len_bytes = self.len_bytes + record.bytes().len();
        let full = self.count >= MAX_WAITING
            || len_bytes > MAX_WAITING_BYTES
            || of_origin.is_some_and(|records| records.len() >= MAX_WAITING_PER_ORIGIN);
        if full {
            return false;
        }
        self.records.entry(record.origin).or_default().push(record.clone());
        self.count += 1;
        self.len_bytes = len_bytes;
        true
    }

    pub(super) fn take(&mut self, origin: NodeId) -> Vec<Record> {
        let taken = self.records.remove(&origin).unwrap_or_default();
        self.count -= taken.len();
        self.len_bytes -= taken.iter().map(|record| record.bytes().len()).sum::<usize>();
        taken
    }
}

const MAX_WAITING: usize = 4_096;
const MAX_WAITING_PER_ORIGIN: usize = 256;
const MAX_WAITING_BYTES: usize = 16 * 1024 * 1024;
