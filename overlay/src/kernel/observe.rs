//! Reads kernel state into a `NodeState`, in full or only where it may have changed.

pub(super) mod incremental;
mod namespace;
pub(super) mod sandbox_addresses;
pub(super) mod sandbox_interfaces;
mod veth_pairs;
