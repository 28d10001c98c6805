#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod action;
mod container;
mod controller;
mod exits;
mod failed_starts;
mod inputs;
mod standby;
mod tasks;
mod timer;
mod unhealthy;

pub use action::Action;
pub use container::{Container, Status};
pub use controller::{Controller, Decision};
pub use exits::{Event, ExitLog};
pub use inputs::Inputs;
pub use tasks::has_tasks;
