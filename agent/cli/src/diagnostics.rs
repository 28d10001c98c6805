//! Commands that report the state of this node and find faults.

pub(crate) mod connectivity;
pub(crate) mod doctor;
pub(crate) mod events;
mod mtu;
pub(crate) mod reconcile;
pub(crate) mod status;
