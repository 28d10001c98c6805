#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod detector;
mod detours;
mod mtu_schedule;
mod paths;
mod queues;
mod tracker;
pub mod tunnels;

pub use detours::Detours;
pub use mtu_schedule::MtuSchedule;
pub use paths::joined_networks;
pub use tracker::{Tracker, Verdicts};
pub use tunnels::{ProbeReport, Transport, Tunnel, TunnelStatus};
