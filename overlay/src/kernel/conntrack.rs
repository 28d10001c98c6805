//! Connection tracking: evicts entries, and reports how full the table is.

pub(super) mod eviction;
pub(super) mod usage;
