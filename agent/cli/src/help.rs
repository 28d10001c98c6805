//! Help for the command line.

pub(crate) mod man;
