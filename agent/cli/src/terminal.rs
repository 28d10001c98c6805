//! Input and output that all commands share.

pub(crate) mod flow_gaps;
pub(crate) mod output;
pub(crate) mod secret;
pub(crate) mod template;
pub(crate) mod values;
