//! Listens for netlink notifications, and records which namespaces and links must be read again.

pub(super) mod classify;
pub(super) mod listeners;
pub(super) mod rulesets;
mod shared_socket;
