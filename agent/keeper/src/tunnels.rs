//! Encrypted networks, as the agent asks for them and as they are.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};

use overlay::{MacAddr, Secret};
use serde::{Deserialize, Serialize};
use words::{NodeId, SealPublicKey};

/// The tunnels of this host, and what goes through them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tunnels {
    /// This host's side of each.
    pub own: Own,
    /// The other hosts.
    pub peers: Vec<Peer>,
    /// The encrypted networks, by VNI, and which of the peers has each station that is elsewhere, by its place among them.
    pub networks: BTreeMap<u32, Vec<(MacAddr, usize)>>,
}

/// This host's side of all tunnels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Own {
    /// Its key.
    pub secret: Secret,
    /// Its address inside.
    pub address: Ipv6Addr,
    /// Where it listens.
    pub listen: SocketAddr,
    /// The UDP port of VXLAN inside.
    pub port: u16,
}

/// Another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its node.
    pub id: NodeId,
    /// What it says is its key.
    pub key: SealPublicKey,
    /// Its address inside.
    pub address: Ipv6Addr,
    /// Where it may listen, in the order in which that is tried.
    pub endpoints: Vec<SocketAddr>,
}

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
