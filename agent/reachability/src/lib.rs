#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod detector;
mod paths;
mod tracker;
pub mod tunnels;

pub use paths::joined_networks;
pub use tracker::{Tracker, Verdicts};
pub use tunnels::{ProbeReport, Transport, Tunnel, TunnelStatus};
