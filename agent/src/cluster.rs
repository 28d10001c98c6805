//! This node as a cluster member: its view of the records, writes, RPCs to peers, peer reachability
//! and node administration.

pub(crate) mod counters;
pub(crate) mod event_history;
pub(crate) mod event_sources;
pub(crate) mod events;
pub(crate) mod joined;
pub(crate) mod levels;
pub(crate) mod locks;
pub(crate) mod nodes;
pub(crate) mod pool;
pub(crate) mod probe_history;
pub(crate) mod reachability;
pub(crate) mod reconnect;
pub(crate) mod rpc;
pub(crate) mod settings;
pub(crate) mod tokens;

pub(crate) use ::reachability::tunnels;
