//! Commands that install overlayd on this host or remove it. They need no agent.

pub(crate) mod install;
pub(crate) mod pre_remove;
pub(crate) mod processes;
pub(crate) mod teardown;
