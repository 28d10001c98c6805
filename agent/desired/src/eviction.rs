//! Decides which conntrack entries to evict because they still point to a backend that should get
//! no more traffic.

mod drain_timers;
mod namespaces;
mod rules;

pub use drain_timers::{DrainDeadlines, DrainTimers, EvictionPlan};
pub use namespaces::Namespaces;
pub use rules::{Rules, SweepScope};
