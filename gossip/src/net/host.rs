//! The node's [`Environment`] on a real host: its clocks, its routes and its open connections.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Instant;

use super::clock;
use super::link::Link;
use crate::node::{ConnectionId, Environment};

/// This host.
#[derive(Default)]
pub(super) struct Host {
    /// The connections in the node's pool.
    pub(super) links: BTreeMap<ConnectionId, Arc<Link>>,
}

impl Environment for Host {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn unix_ms(&self) -> u64 {
        clock::unix_ms()
    }

    fn source_toward(&self, to: SocketAddr) -> Option<IpAddr> {
        source_toward(to).ok()
    }

    fn is_busy(&self, connection: ConnectionId) -> bool {
        self.links.get(&connection).is_some_and(|link| link.is_busy())
    }

    fn is_open(&self, connection: ConnectionId) -> bool {
        self.links.get(&connection).is_some_and(|link| link.is_open())
    }

    fn max_connections(&self) -> Option<usize> {
        std::env::var("OVERLAYD_TEST_MAX_CONNECTIONS").ok()?.parse().ok()
    }
}

/// The address that the kernel would send from; connecting a UDP socket sends nothing.
///
/// # Errors
/// There is no route.
pub fn source_toward(to: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}
