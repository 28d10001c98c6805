//! Cuts the connections that only a policy for the [opposite direction](high_ports) would let continue.
//!
//! The server's sandbox tells which connections are inbound. A container can forge that, but its claim
//! is used only to deny its own connection.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tracing::warn;

use super::bypassed::{creation, deletion};
use super::constants::*;
use super::directions::replace;
use super::eviction::{FlowsError, connection, dump, is_open, tcp_info};
use super::reset::{Connection, Segment};
use crate::high_ports;
use crate::intent::{LocalEndpoint, NetworkIntent};
use crate::kernel::Kernel;
use crate::kernel::error::NetlinkError;
use crate::kernel::host::port_owners::accepted_connections;
use crate::kernel::netlink::netfilter::{Netfilter, attribute};
use crate::policies::CLIENTS;
use crate::state::NetnsKey;

impl Kernel {
    /// Cuts such connections to `servers`, and returns them. Each gets an entry with the right
    /// direction. Its server is also reset, because the client could close that entry and then resume.
    ///
    /// # Errors
    ///
    /// The router's conntrack table cannot be changed.
    pub async fn cut_denied_connections(
        &self,
        vni: u32,
        network: &NetworkIntent,
        servers: &[&LocalEndpoint],
    ) -> Result<Vec<[SocketAddr; 2]>, FlowsError> {
        let mut denied = Vec::new();
        for server in servers {
            denied.extend(self.denied_connections(network, server).await);
        }
        if denied.is_empty() {
            return Ok(denied);
        }
        let router = NetnsKey::Network(vni);
        let track = move |socket: &mut Netfilter| {
            for ends in &denied {
                replace(socket, &deletion(TCP, *ends), &creation(TCP, *ends))?;
            }
            Ok(denied)
        };
        let denied = self.with_conntrack(&router, track).await?;
        let probes = denied.iter().map(|ends| Segment::to_server(*ends, 0)).collect();
        tokio::spawn(self.clone().send_repeatedly(router, probes));
        Ok(denied)
    }

    /// A failure is only logged, because a container must not be able to fail its network.
    async fn denied_connections(
        &self,
        network: &NetworkIntent,
        server: &LocalEndpoint,
    ) -> Vec<[SocketAddr; 2]> {
        if server.engine.is_some_and(|engine| !engine.sandbox_mounted) {
            return Vec::new();
        }
        let sandbox = NetnsKey::Sandbox(server.sandbox.clone());
        let mut connections = self.with_conntrack(&sandbox, list).await.unwrap_or_else(|error| {
            warn!(%sandbox, %error, "cannot check open connections against the policies; restart the container");
            Vec::new()
        });
        high_ports::retain_denied(network, server.mac, &mut connections);
        if connections.len() > MAX_CONNECTIONS {
            warn!(%sandbox, "too many denied connections to cut them all; restart the container");
            connections.truncate(MAX_CONNECTIONS);
        }
        connections
    }
}

/// The TCP connections of the calling thread's namespace, each as its client and its server.
///
/// Conntrack decides if it has seen the handshake, because a listener may have closed since, and a
/// program may connect from its listener's port. Otherwise the end with a listener is the server.
fn list(socket: &mut Netfilter) -> Result<Vec<[SocketAddr; 2]>, NetlinkError> {
    let deadline = Instant::now() + SOCKETS_TIMEOUT;
    let mut connections = BTreeSet::from_iter(accepted_connections(CLIENTS, deadline));
    if Instant::now() >= deadline {
        warn!("a sandbox has too many sockets to check them all against the policies");
    }
    for entry in dump(socket)? {
        let flags = tcp_info(&entry, TCP_CLIENT_FLAGS).unwrap_or_default();
        if !is_open(&entry) || flags & PICKED_UP != 0 {
            continue;
        }
        let original = attribute(&entry, TUPLE_ORIGINAL).and_then(connection);
        if let Some(Connection { client, server }) = original {
            connections.remove(&[server, client]);
            connections.insert([client, server]);
        }
    }
    Ok(Vec::from_iter(connections))
}

/// These bound the time that one container can add to a reconcile pass.
const MAX_CONNECTIONS: usize = 10_000;
const SOCKETS_TIMEOUT: Duration = Duration::from_secs(2);
