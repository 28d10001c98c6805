//! A count of records and bytes, for usage and quotas.

use serde::{Deserialize, Serialize};

/// Records, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// The number of records.
    pub records: usize,
    /// How long they are together.
    pub bytes: usize,
}

impl Size {
    /// Whether this is as much as `limit`, by count or by bytes.
    pub const fn reaches(self, limit: Self) -> bool {
        self.records >= limit.records || self.bytes >= limit.bytes
    }
}
