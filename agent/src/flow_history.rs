//! Flow history: which workloads connected to which, for `overlayd flows`.
//!
//! ```text
//! nftables counters --> deltas --> directory --> history --> query
//! of each namespace     increase   names and     edges in    this host's edges, merged
//!                       per poll   policies      buckets     with those of other members
//! ```
//!
//! `collector` drives the first four steps. `overlay::flow_counters` has the rules that count.

mod collector;
mod deltas;
mod directory;
mod earlier_states;
mod history;
mod query;
pub(crate) mod resolved_names;

pub(crate) use collector::FlowCollector;
pub(crate) use query::{FLOW_HISTORY, excerpt, merged};
