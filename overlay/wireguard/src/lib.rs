#![doc = include_str!("../README.md")]

mod coalesce;
mod command;
mod device;
mod engine;
mod envelope;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod identity;
mod offload;
mod outbox;
mod peer;
mod peers;
mod polling;
mod segment;
mod socket;
mod worker;

pub use boringtun::x25519::{PublicKey, StaticSecret};
pub use command::{Drops, Id, LocalConfig, Mac, Peer, Status, Tunnel};
pub use engine::Engine;
