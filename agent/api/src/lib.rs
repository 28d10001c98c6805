#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod client;
pub mod compose;
pub mod error;
mod failure;
pub mod names;
pub mod route;
pub mod routes;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod text;
pub mod types;
