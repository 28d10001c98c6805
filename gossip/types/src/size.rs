//! A count of records and bytes, for usage and quotas.

use serde::{Deserialize, Serialize};

/// Records, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// The number of records.
    pub records: usize,
    /// Their total length in bytes.
    pub bytes: usize,
}

impl Size {
    /// Whether this reaches `limit`, in records or in bytes.
    pub const fn reaches(self, limit: Self) -> bool {
        self.records >= limit.records || self.bytes >= limit.bytes
    }
}
