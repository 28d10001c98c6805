//! The engine's configuration and status types, and the commands that its thread receives.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::fs::File;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::mpsc::Sender;
use std::time::Duration;

use boringtun::x25519::{PublicKey, StaticSecret};

/// The local node's configuration, common to all tunnels.
pub struct LocalConfig {
    /// The private key.
    pub secret: StaticSecret,
    /// The node's address inside the tunnels.
    pub address: Ipv6Addr,
    /// The VXLAN UDP port inside the tunnels.
    pub port: u16,
}

/// An opaque node identifier, chosen by the caller.
pub type Id = [u8; 16];

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Identifies the node across key changes.
    pub id: Id,
    /// Its public key. If several nodes claim one key, the tunnel reaches the node that has the
    /// private key.
    pub key: PublicKey,
    /// Its address inside the tunnels. An IPv4 address on a TUN device is mapped to IPv6.
    pub address: Ipv6Addr,
    /// The endpoints to try, in order. After a handshake the tunnel follows the peer's source
    /// address. If this is empty, the peer must initiate.
    pub endpoints: Vec<SocketAddr>,
    /// Where an earlier engine last heard from the peer. A new tunnel tries this address before
    /// `endpoints`, and an existing tunnel ignores it.
    pub last_endpoint: Option<SocketAddr>,
}

/// A hardware address.
pub type Mac = [u8; 6];

/// A snapshot of the engine's state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The tunnels, by key.
    pub tunnels: HashMap<PublicKey, Tunnel>,
    /// The VNIs whose TAP is open.
    pub networks: BTreeSet<u32>,
    /// Whether a TUN device is open.
    pub has_device: bool,
    /// Counters of dropped traffic.
    pub drops: Drops,
}

/// The status of one tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnel {
    /// The peer's most recent endpoint.
    pub endpoint: Option<SocketAddr>,
    /// The time since the last handshake; `None` if there was none or its session has expired.
    pub handshake: Option<Duration>,
    /// Plaintext bytes sent.
    pub sent: u64,
    /// Plaintext bytes received.
    pub received: u64,
}

/// Dropped frames and datagrams, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drops {
    /// The destination MAC of a unicast frame belongs to no peer.
    pub unknown: u64,
    /// A frame from a TAP did not match its offload header.
    pub malformed: u64,
    /// A datagram could not be authenticated and decrypted.
    pub unsealed: u64,
    /// A decrypted frame had an unknown VNI, or a source MAC that does not belong to its peer.
    pub foreign: u64,
    /// The kernel rejected the write.
    pub refused: u64,
}

pub(crate) enum Command {
    Own(LocalConfig),
    Peers(Vec<Peer>),
    Network { vni: u32, tap: File },
    Device { tun: File, gateway: Id },
    RemoteMacs { vni: u32, remote_macs: HashMap<Mac, Id>, unflooded: HashSet<Id> },
    Remove { vni: u32 },
    Status(Sender<Status>),
    Stop,
}

impl fmt::Debug for LocalConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Own").field("address", &self.address).finish_non_exhaustive()
    }
}
