//! Encrypted networks, as the agent asks for them and as they are.

use std::collections::BTreeMap;
use std::net::SocketAddr;

pub use keeper_types::{Own, Peer, Tunnels};
use serde::{Deserialize, Serialize};
use words::SealPublicKey;

/// How it goes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelsStatus {
    /// Each tunnel.
    pub peers: Vec<PeerStatus>,
    /// Frames and datagrams that were not carried, by reason.
    pub drops: BTreeMap<String, u64>,
}

/// One tunnel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The other host's key.
    pub key: SealPublicKey,
    /// Where it was heard from last.
    pub endpoint: Option<SocketAddr>,
    /// Seconds since the last handshake; `None` without one, or if its keys are used up.
    pub handshake_seconds: Option<u64>,
}
