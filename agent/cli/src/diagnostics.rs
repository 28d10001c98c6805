//! Commands that report the state of this node and find faults.

pub(crate) mod bugreport;
pub(crate) mod capture;
pub(crate) mod connectivity;
pub(crate) mod dashboard;
pub(crate) mod doctor;
mod drops;
pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod flows;
mod local_sandbox;
mod mtu;
mod private_file;
mod problems;
pub(crate) mod reconcile;
pub(crate) mod status;
pub(crate) mod wait;
pub(crate) mod why;
