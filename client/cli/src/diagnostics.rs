//! Commands that report the state of the cluster and find faults.

pub(crate) mod connectivity;
pub(crate) mod dashboard;
mod drops;
pub(crate) mod events;
pub(crate) mod flows;
mod mtu;
mod problems;
pub(crate) mod reconcile;
pub(crate) mod status;
pub(crate) mod wait;
pub(crate) mod why;
