//! Tests of the DNS servers on loopback sockets.
#![cfg(feature = "server")]
#![allow(clippy::unwrap_used)]

mod domain;
mod server;
mod support;
