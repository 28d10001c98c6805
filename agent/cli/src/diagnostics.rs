//! Commands that report the state of this node and find faults.

pub(crate) mod connectivity;
pub(crate) mod doctor;
mod mtu;
mod problems;
pub(crate) mod reconcile;
pub(crate) mod status;
