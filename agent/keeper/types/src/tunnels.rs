//! The desired state of the keeper's userspace WireGuard tunnels.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};

use overlay::{MacAddr, Secret};
use serde::{Deserialize, Serialize};
use types::{NodeId, SealPublicKey};

/// This host's tunnels and the networks that use them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tunnels {
    /// The local side, shared by all tunnels.
    pub own: LocalTunnelConfig,
    /// The remote hosts.
    pub peers: Vec<Peer>,
    /// For the VNI of each encrypted network: every remote MAC address, with the index of its host
    /// in `peers`.
    pub networks: BTreeMap<u32, Vec<(MacAddr, usize)>>,
    /// The VNIs of the networks whose TAP is [`overlay::SECOND_TUNNEL`]. Each has the indexes of the
    /// peers that get its multicast through the plain port instead.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub second_tunnels: BTreeMap<u32, Vec<usize>>,
    /// The hub, if these are the tunnels of the link to it. They carry that link instead of networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hub: Option<NodeId>,
}

/// The local side of all tunnels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalTunnelConfig {
    /// The WireGuard private key.
    pub secret: Secret,
    /// This host's address inside the tunnels.
    pub address: Ipv6Addr,
    /// The underlay address to listen on.
    pub listen: SocketAddr,
    /// The VXLAN UDP port inside the tunnels.
    pub port: u16,
}

/// The remote side of a tunnel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The peer's node ID.
    pub id: NodeId,
    /// The WireGuard public key that the peer advertises.
    pub key: SealPublicKey,
    /// The peer's address inside the tunnel.
    pub address: Ipv6Addr,
    /// The peer's underlay addresses, in the order in which they are tried.
    pub endpoints: Vec<SocketAddr>,
}
