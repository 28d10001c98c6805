//! Commands for this host's membership: `init`, `join` and backups.

pub(crate) mod backup;
pub(crate) mod setup;
