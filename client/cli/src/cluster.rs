//! Commands for cluster membership: settings, nodes, tokens and keys.

pub(crate) mod backup;
pub(crate) mod key;
pub(crate) mod node;
mod node_data;
mod node_update;
mod provision;
pub mod recovery;
pub(crate) mod settings;
mod shutdown;
pub(crate) mod token;
