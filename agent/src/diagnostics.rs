//! Diagnostics for operators: `overlayd status`, `overlayd test`, `overlayd why` and metrics.

pub(crate) mod connectivity;
pub(crate) mod metrics;
pub(crate) mod status;
pub(crate) mod why;
