//! Netlink sockets, and the encoding and decoding of their messages.

pub(super) mod addresses;
pub(super) mod blocking;
pub(super) mod client;
pub(super) mod decode;
pub(super) mod encode;
pub(super) mod lookup;
pub(super) mod netfilter;
pub(super) mod notifications;
mod reply;
pub(super) mod retry;
pub(super) mod route_socket;
