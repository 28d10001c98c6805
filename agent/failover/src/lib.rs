#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod action;
mod container;
mod controller;
mod standby;
mod timer;
mod unhealthy;

pub use action::Action;
pub use container::{Container, Status};
pub use controller::{Controller, Decision, Inputs};
