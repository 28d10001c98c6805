//! Tests of the DNS servers on loopback sockets.
#![cfg(feature = "server")]
#![allow(clippy::unwrap_used)]

mod domain;
mod forwarding;
mod restricted;
mod server;
mod stub;
mod support;
mod test_server;
