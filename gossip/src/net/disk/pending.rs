//! The changes that wait for a commit.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use types::NodeId;

use crate::record::{Record, RecordKey};

/// A change to the database.
pub(super) enum Change {
    Records(Vec<Record>),
    ForgetRecords(Vec<(NodeId, RecordKey)>),
    Address { node: NodeId, address: IpAddr, unix_ms: u64 },
    ForgetAddress { node: NodeId, address: IpAddr },
    ForgetAddresses(NodeId),
}

/// The last change of each key, so that a full disk does not make the queue grow with every
/// update. The value `None` deletes its key.
#[derive(Default)]
pub(super) struct Pending {
    pub(super) records: BTreeMap<(NodeId, RecordKey), Option<Record>>,
    /// The nodes whose stored addresses are deleted before `addresses` is applied.
    pub(super) cleared: BTreeSet<NodeId>,
    pub(super) addresses: BTreeMap<(NodeId, IpAddr), Option<u64>>,
}

impl Pending {
    pub(super) fn add(&mut self, change: Change) {
        match change {
            Change::Records(records) => {
                for record in records {
                    self.records.insert((record.origin, record.record_key()), Some(record));
                }
            }
            Change::ForgetRecords(keys) => {
                self.records.extend(keys.into_iter().map(|key| (key, None)))
            }
            Change::Address { node, address, unix_ms } => {
                self.addresses.insert((node, address), Some(unix_ms));
            }
            Change::ForgetAddress { node, address } => {
                self.addresses.insert((node, address), None);
            }
            Change::ForgetAddresses(node) => {
                self.addresses.retain(|(of, _), _| *of != node);
                self.cleared.insert(node);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.cleared.is_empty() && self.addresses.is_empty()
    }
}
