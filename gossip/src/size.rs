//! Per-node quotas on records.
//!
//! Every node stores every log, so each log has a quota of records and bytes, which depends only on
//! the node's role. A node at its quota refuses writes that would grow its log.
//!
//! Peers accept twice the quota, so an honest log never reaches their limit, even while its
//! superseded records are retained. A log that reaches the limit is *overfull*, and no more of its
//! records are accepted. Which of them a peer has then depends on arrival order. So anti-entropy
//! leaves the log out of comparisons, and of the records that need membership only the node's facts
//! stay valid. All nodes reach the same verdict, because a node with fewer records fetches more. A
//! log stops being overfull when a peer presents a smaller, proved log, or when the node is
//! removed.
//!
//! A short record can take much memory once decoded, so at most [`MAX_PARTS`](crate::MAX_PARTS)
//! parts of a node's own records are valid.

use std::ops::{AddAssign, SubAssign};

use types::Size;

use crate::body::Role;
use crate::record::Record;

impl Role {
    /// The quota of this role. A worker's allows thousands of endpoints and their range grants. A
    /// manager's also allows tens of thousands of services.
    pub const fn share(self) -> Size {
        match self {
            Self::Worker => Size { records: 64 * 1024, bytes: 16 * MIB },
            Self::Manager => Size { records: 128 * 1024, bytes: 64 * MIB },
        }
    }
}

/// The limit up to which peers accept the records of a node with the quota `share`.
pub(crate) const fn tolerated(share: Size) -> Size {
    Size { records: 2 * share.records, bytes: 2 * share.bytes }
}

impl AddAssign<&Record> for Size {
    fn add_assign(&mut self, record: &Record) {
        self.records += 1;
        self.bytes += record.bytes().len();
    }
}

impl SubAssign<&Record> for Size {
    fn sub_assign(&mut self, record: &Record) {
        self.records -= 1;
        self.bytes -= record.bytes().len();
    }
}

const MIB: usize = 1024 * 1024;
