//! Commands for networks, their endpoints and their policies.

pub(crate) mod endpoint;
pub(crate) mod ipam;
pub(crate) mod network;
pub(crate) mod policy;
