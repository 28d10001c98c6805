#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

// Each group imports only from itself and from the groups above it. The README describes every
// module.

// Foundations.
mod host;
mod runtime;
mod storage;

// Subsystems that own state, and the `Agent` that holds them.
mod cluster;
mod dataplane;
mod docker_engine;
mod flow_history;
mod state;

// Features.
pub mod backup;
mod docker_plugin;
mod encryption;
mod endpoints;
mod networks;
mod ports;
mod services;

// Observability.
mod diagnostics;

// Entry points and wiring.
mod api_server;
pub mod daemon;
mod failover;
mod membership;
mod rpc_server;

pub use dataplane::neighbour_limits;
pub use host::nss;
pub use storage::shared_directory::{path as shared_directory, secret_directories};

/// What `overlayd teardown` needs of the Docker Engine client.
pub mod dockerd {
    pub use crate::docker_engine::withdraw;
    pub use crate::storage::pending_changes::PendingChanges;
}

/// The part of `overlayd test` that runs inside a sandbox.
pub mod pairs {
    pub use crate::diagnostics::connectivity::probe;
}
