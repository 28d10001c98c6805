//! Commands that report the state of this node and find faults.

pub(crate) mod connectivity;
pub(crate) mod doctor;
mod mtu;
pub(crate) mod reconcile;
pub(crate) mod status;
pub(crate) mod why;
