//! Decides which conntrack entries to evict because they still point to a backend that should get no more traffic.

mod clocks;
mod namespaces;
mod rules;

pub use clocks::{DrainDeadlines, DrainTimers, EvictionPlan};
pub use namespaces::Namespaces;
pub use rules::{Rules, SweepScope};
