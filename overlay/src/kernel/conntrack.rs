//! Connection tracking: evicts entries, and reports how full the table is.

mod constants;
pub(super) mod eviction;
pub(super) mod insertion;
mod reset;
pub(super) mod usage;
