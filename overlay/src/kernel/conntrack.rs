//! Connection tracking: creates and evicts entries, resumes lost connections, and reports how full
//! the table is.

pub(super) mod bypassed;
pub(super) mod constants;
mod directions;
pub(super) mod eviction;
pub(super) mod losses;
mod reset;
mod resume;
mod revocation;
pub(super) mod time_wait;
pub(super) mod usage;
