#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod action;
mod container;
mod controller;
mod crashes;
mod exits;
mod failed_starts;
mod inputs;
mod recreation;
mod standby;
mod tasks;
mod timer;
mod turns;
mod unhealthy;

pub use action::Action;
pub use container::{Container, Status};
pub use controller::{Controller, Decision};
pub use crashes::{CrashCounts, CrashHistory, CrashLog, Incident, Subject};
pub use exits::{Event, ExitLog};
pub use inputs::Inputs;
pub use recreation::{Inventory, Verdict};
