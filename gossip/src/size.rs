//! How much one node may write.
//!
//! Everybody keeps everything, so each node has a share of that, by count and by bytes, which depends on its role alone. A
//! node whose log has reached its share writes nothing more that makes it grow.
//!
//! Others take twice that, so the log of an honest node never gets there, also while superseded records of it are still
//! kept. One that does is *overfull*: nothing more of it is taken. Which of its records a peer holds then depends on the
//! order of arrival, so it is left out where peers compare what they hold, and nothing of it that only a member may say
//! counts but the node's facts. All see that alike, since whoever holds less fetches more. It ends when a peer shows a
//! proved log that is smaller, or with the node's removal.
//!
//! What is short in a record may take much memory once read, so of what a node says of its own no more than [`MAX_PARTS`](crate::MAX_PARTS) count.

use std::ops::{AddAssign, SubAssign};

use words::Size;

use crate::body::Role;
use crate::record::Record;

impl Role {
    /// What a node may write: for a worker some thousands of endpoints, and what it holds of some ten thousand networks that
    /// there ever were; for a manager also ten thousands of services.
    pub const fn share(self) -> Size {
        match self {
            Self::Worker => Size { records: 64 * 1024, bytes: 16 * MIB },
            Self::Manager => Size { records: 128 * 1024, bytes: 64 * MIB },
        }
    }
}

/// What others take of a node that may write so much.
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
