//! Runs the real executor against a model of the hosts and the cluster, and fails it at every step.
//!
//! The model sits behind [`Dialer`](crate::host::transport::Dialer) and [`Agent`](crate::agent::Agent),
//! and runs on a paused clock. `invariants` says what must hold. `conformance` keeps the model
//! honest: an end-to-end test runs the same steps with real Docker, and expects the same results.
//!
//! `cargo test -p deploy simulation::cases -- --nocapture` prints the numbers of fault points.

mod access;
mod adoptions;
mod agent;
mod applied;
mod call;
mod cases;
mod completion;
mod conformance;
mod copies;
mod creation;
mod credentials;
mod data_moves;
mod docker;
mod dockerless;
mod execution;
mod exploration;
mod failover;
mod faults;
mod hints;
mod histories;
mod images;
mod invariants;
mod jobs;
mod known_data;
mod mounts;
mod networks;
mod openings;
mod operations;
mod outcome;
mod partial_rollbacks;
mod preflight;
mod project;
mod quorum;
mod releases;
mod replica_addresses;
mod restarts;
mod rolling_networks;
mod sampling;
mod scripts;
mod seed_copies;
mod seeds;
mod sequences;
mod service_commands;
mod slots;
mod stacks;
mod state;
mod team;
mod transport;
mod volume_copies;
mod volumes;
mod world;

use std::time::Duration;

/// Longer than any run.
const FOREVER: Duration = Duration::from_secs(24 * 3600);

/// Runs `test` on a clock that jumps to the next timer whenever all tasks wait.
fn with_paused_clock<T>(test: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(Box::pin(test))
}
