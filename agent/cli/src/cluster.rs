//! Commands for cluster membership: `init`, `join`, settings, nodes, tokens, keys and backups.

pub(crate) mod backup;
pub(crate) mod key;
pub(crate) mod node;
pub(crate) mod setup;
mod shutdown;
pub(crate) mod token;
