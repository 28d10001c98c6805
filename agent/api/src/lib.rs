#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

#[cfg(feature = "io")]
pub mod client;
pub mod compose;
pub mod conntrack;
#[cfg(feature = "io")]
pub mod encoding;
pub mod error;
pub mod events;
mod failure;
pub mod mask;
pub mod names;
pub mod problems;
pub mod records;
#[cfg(feature = "io")]
pub mod route;
#[cfg(feature = "io")]
pub mod routes;
pub mod secret;
#[cfg(any(all(test, feature = "io"), feature = "testing"))]
pub mod testing;
pub mod text;
pub mod types;
