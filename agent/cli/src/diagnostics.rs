//! Commands that examine this host and its sandboxes.

pub(crate) mod bugreport;
pub(crate) mod capture;
pub(crate) mod doctor;
pub(crate) mod exec;
mod local_sandbox;
mod private_file;
