#![doc = include_str!("../README.md")]

mod checksum;
mod engine;
mod envelope;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod identity;
mod join;
mod offload;
mod order;
mod outbox;
mod peer;
mod peers;
mod split;
mod worker;

pub use boringtun::x25519::{PublicKey, StaticSecret};
pub use engine::Engine;
pub use order::{Drops, Id, Mac, Own, Peer, Status, Tunnel};
