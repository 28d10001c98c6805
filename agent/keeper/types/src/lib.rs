//! Types and constants that the keeper shares with crates that do no I/O.
//!
//! They are part of the keeper's protocol and of the agent's local state, so their serialized forms
//! must not change.
#![forbid(unsafe_code)]

pub mod discovery;
mod port;
mod process;
mod tunnels;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub use port::HostPort;
pub use process::{Lifetime, Process};
pub use tunnels::{LocalTunnelConfig, Peer, Tunnels};

/// The address at which a sandbox queries its DNS server.
pub const DNS_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);
/// The address that the DNS sockets are bound to. The port is above the ephemeral range and is no
/// program's default.
pub const DNS_LISTEN_ADDRESS: SocketAddr = SocketAddr::new(DNS_ADDRESS.ip(), 65053);
/// The source address of queries forwarded to a container engine's DNS server. Queries to
/// [`DNS_ADDRESS`] from any other source are redirected to [`DNS_LISTEN_ADDRESS`].
pub const DNS_FORWARD_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);
/// The default address of the host's DNS server. An nftables rule redirects it to
/// [`HOST_DNS_LISTEN_ADDRESS`], so that port 53 stays free for other servers.
pub const HOST_DNS_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 79)), 53);
/// The address that the sockets for [`HOST_DNS_ADDRESS`] are bound to. The port is below 53, so it
/// is privileged wherever 53 is, even if `net.ipv4.ip_unprivileged_port_start` has been lowered.
pub const HOST_DNS_LISTEN_ADDRESS: SocketAddr = SocketAddr::new(HOST_DNS_ADDRESS.ip(), 36);
/// The label on cluster networks that were created through Docker. Such a network may also be
/// removed through Docker.
pub const CREATED_IN_LABEL: &str = "overlayd.created-in";
