//! Input and output that all commands share.

pub(crate) mod flow_gaps;
pub mod output;
pub mod secret;
pub(crate) mod template;
pub mod values;
