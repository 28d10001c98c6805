#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod advice;
pub mod aliases;
pub mod allowed;
pub mod containers;
pub mod crashes;
pub mod data_moves;
pub mod deployments;
mod dns_family;
pub mod endpoints;
pub mod failover;
pub mod host_binding;
pub mod isolation;
pub mod jobs;
pub mod levels;
pub mod lists;
pub mod names;
pub mod networks;
pub mod node_labels;
pub mod plan;
pub mod policies;
pub mod projects;
pub mod runs;
pub mod service_keys;
pub mod services;
