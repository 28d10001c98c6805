//! Joining, running and leaving a cluster.
//!
//! A membership is one period in which this host runs as a cluster member. `init`, `join` and
//! `resume` each prepare one and hand it to `start`. `shutdown` stops it.

pub(crate) mod address_change;
mod clock_steps;
mod init;
mod join;
pub(crate) mod join_backoff;
mod join_path;
mod last_known;
pub(crate) mod late_address;
mod lease;
mod leave;
mod phase;
mod resume;
mod shutdown;
mod start;
mod tasks;
pub(crate) mod underlay;
mod vpn_peers;

pub(crate) use init::init;
pub(crate) use join::{join, join_reporting};
pub(crate) use leave::{leave, new_identity};
pub(crate) use resume::resume;
pub(crate) use start::node_name;
