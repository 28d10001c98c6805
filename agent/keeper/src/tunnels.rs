//! The desired and observed state of the userspace WireGuard tunnels for encrypted networks.

use std::collections::BTreeMap;
use std::net::SocketAddr;

pub use keeper_types::{LocalTunnelConfig, Peer, Tunnels};
use serde::{Deserialize, Serialize};
use types::SealPublicKey;

/// The state of all tunnels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelsStatus {
    /// Each tunnel.
    pub peers: Vec<PeerStatus>,
    /// Counts of dropped frames and datagrams, by reason.
    pub drops: BTreeMap<String, u64>,
}

/// The state of the tunnel to one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The other host's key.
    pub key: SealPublicKey,
    /// The address that the peer's last packet came from.
    pub endpoint: Option<SocketAddr>,
    /// Seconds since the last handshake; `None` if there was none or its session has expired.
    pub handshake_seconds: Option<u64>,
}
