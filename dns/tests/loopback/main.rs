//! Tests of the DNS servers on loopback sockets.
#![cfg(feature = "server")]
#![allow(clippy::unwrap_used)]

mod domain;
mod forwarding;
mod limits;
mod mock_upstream;
mod resolv_conf;
mod restricted;
mod server;
mod stub;
mod support;
mod test_server;
