//! Commands for the endpoints of this host.

pub(crate) mod attach;
pub(crate) mod container;
pub(crate) mod forward;
pub(crate) mod run;
