//! Tests of the DNS servers on loopback sockets.
#![cfg(feature = "server")]
#![allow(clippy::unwrap_used)]

mod domain;
mod forwarding;
mod mock_upstream;
mod restricted;
mod server;
mod stub;
mod support;
mod test_server;
