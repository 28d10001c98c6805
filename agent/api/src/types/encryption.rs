//! The status of the WireGuard tunnels that encrypted paths and networks use.

use serde::{Deserialize, Serialize};

/// The WireGuard transport of this node's encrypted paths and networks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    /// The WireGuard implementation: `kernel`, or `userspace` for the one in overlayd's keeper
    /// process.
    pub backend: String,
    /// The UDP port of VXLAN inside the tunnels. Traffic to this port never leaves a host
    /// unencrypted.
    pub inner_port: u16,
    /// The tunnels to the members to which this node encrypts a shared network.
    pub tunnels: Vec<Tunnel>,
}

/// A WireGuard tunnel to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tunnel {
    /// The peer's name.
    pub node: String,
    /// The peer's most recent address, as `IP:PORT`.
    pub endpoint: Option<String>,
    /// Seconds since the last handshake; `null` if there was none, or if its session keys have
    /// expired.
    pub handshake_seconds: Option<u64>,
}
