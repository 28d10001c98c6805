//! Commands for this host's membership: `init`, `join` and `restore`.

pub(crate) mod restore;
pub(crate) mod setup;
