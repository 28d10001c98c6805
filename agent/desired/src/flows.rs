//! Decides which conntrack entries to evict because they still point to a backend that should get no more traffic.

mod clocks;
mod namespaces;
mod rules;

pub use clocks::{Clocks, Draining, Ruled};
pub use namespaces::Namespaces;
pub use rules::{Due, Rules};
