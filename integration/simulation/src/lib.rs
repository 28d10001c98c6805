//! A deterministic simulator of a cluster. It runs the real gossip node, allocator and reachability
//! tracker on a virtual clock. `docs/reference/scale.md` says what is modelled, and has the
//! results.
//!
//! A run depends on its seed alone. Nothing here may read the wall clock, use the system's
//! randomness, or iterate over a hash map.
#![forbid(unsafe_code)]

mod agent;
mod chaos;
mod cluster;
mod cost;
mod disk;
mod executor;
mod invariants;
mod network;
mod prober;
mod queue;
mod rows;
mod settings;
mod workload;
mod world;

pub use chaos::{Chaos, Report};
pub use invariants::{Invariant, Violation};
pub use rows::{Line, Options, Row, Table};
pub use settings::Bug;
