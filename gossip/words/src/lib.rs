//! The name that the `types` crate had in 0.2.0. Programs written for that release import it.
//!
//! New programs need only `api`, which exports every type in its signatures.

#![deprecated(since = "0.3.0", note = "use `api::records`, or the `types` crate")]
#![forbid(unsafe_code)]

pub use types::*;
