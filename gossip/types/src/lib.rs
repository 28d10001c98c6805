#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backoff;
mod changed;
pub mod checksum;
mod id;
mod ip;
mod mac;
mod packed;
pub mod proxy_labels;
pub mod runs;
mod size;
pub mod spec;
pub mod swarm_api;

pub use backoff::Backoff;
pub use changed::{Diff, side_by_side};
pub use id::{
    ClusterId, EndpointId, Hash, NetworkId, NodeId, ParseIdError, PolicyId, SealPublicKey,
    ServiceId,
};
pub use ip::{PRIVATE_RANGES, is_private};
pub use mac::{MacAddr, link_local};
pub use packed::extend_packed;
pub use size::Size;
