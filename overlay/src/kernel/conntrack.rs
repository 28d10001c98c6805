//! Connection tracking: evicts entries, and reports how full the table is.

pub(super) mod eviction;
mod reset;
pub(super) mod usage;
