//! Connection tracking: creates and evicts entries, and reports how full the table is.

pub(super) mod bypassed;
mod constants;
mod directions;
pub(super) mod eviction;
mod reset;
pub(super) mod usage;
