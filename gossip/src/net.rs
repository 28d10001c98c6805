//! The driver: QUIC and encrypted datagrams on one UDP port, the database, and the task that owns
//! the [`Node`](crate::node::Node).
//!
//! ```text
//!              Handle ──commands──▶ ┌───────┐ ◀──datagrams── Socket ──incoming──▶ serve::accept
//!   agent ◀── state, members ────── │ Actor │                   ▲                      │
//!                                   └───────┘ ◀────events──── Peers ◀── Link, serve ◀──┘
//!                                     │   ▲                     │
//!                                    Disk (its own thread)     Admissions (join exchange)
//! ```

mod actor;
mod admission;
mod admission_state;
mod clock;
mod command;
mod disk;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
#[cfg(test)]
mod golden;
mod handle;
mod hello;
mod host;
mod join;
mod levels;
mod link;
mod path_probe;
mod peers;
mod provisional;
pub mod rpc;
mod run_file;
mod serve;
mod snapshot;
mod socket;
mod start;
mod tls;
mod witness;

pub use actor::NetError;
pub use clock::unix_ms;
pub use command::{ApproveError, CallError, LeaveError, PendingJoin, RpcCall};
pub use disk::{DiskError, keep_damaged, read_database, write_database};
pub use frame::FrameError;
pub use handle::Handle;
pub use hello::{DialError, HelloRefusal};
pub use host::source_toward;
pub use join::{JoinError, JoinHello, JoinMethod, JoinStep, join};
pub use path_probe::{PathProbe, ProbeReply};
pub use provisional::PROVISIONAL_FILE;
pub use snapshot::Snapshot;
pub use socket::{BindError, Socket};
pub use start::{Config, StartError, start};

use crate::keys::{NodeKey, SealKey};
pub use crate::node::{AdmitError, JoinBundle, WriteError};

/// A node's keys. The agent generates them once and stores them as files.
#[derive(Clone, Debug)]
pub struct Identity {
    /// Signs records and authenticates connections.
    pub key: NodeKey,
    /// The key for SWIM datagram encryption.
    pub seal: SealKey,
}

#[cfg(test)]
mod tests;
