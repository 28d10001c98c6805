//! What the thread is told, and what it tells.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::fs::File;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::mpsc::Sender;
use std::time::Duration;

use boringtun::x25519::{PublicKey, StaticSecret};

/// This node's own side of all tunnels.
pub struct Own {
    /// Its key.
    pub secret: StaticSecret,
    /// Its address inside.
    pub address: Ipv6Addr,
    /// The UDP port of VXLAN inside.
    pub port: u16,
}

/// What stands for a node, as the caller likes.
pub type Id = [u8; 16];

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Tells it from others, whatever keys it has.
    pub id: Id,
    /// Its key. Anybody can say of a key that it is his: of nodes that say the same the tunnel leads to the one that has it.
    pub key: PublicKey,
    /// Its address inside.
    pub address: Ipv6Addr,
    /// Where it may be reached, in the order in which that is tried; then wherever it was last heard from. Without any it has to speak first.
    pub endpoints: Vec<SocketAddr>,
}

/// A hardware address.
pub type Mac = [u8; 6];

/// How it goes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The tunnels, by key.
    pub tunnels: HashMap<PublicKey, Tunnel>,
    /// The networks whose TAPs are there.
    pub networks: BTreeSet<u32>,
    /// What was not carried.
    pub drops: Drops,
}

/// One tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnel {
    /// Where the other node was heard from last.
    pub endpoint: Option<SocketAddr>,
    /// Since the last handshake; `None` without one, or if its keys are used up.
    pub handshake: Option<Duration>,
    /// Bytes of packets that were sealed.
    pub sent: u64,
    /// Bytes of packets that were opened.
    pub received: u64,
}

/// Frames and datagrams that were not carried, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drops {
    /// For a station that is behind no tunnel, or for all.
    pub unknown: u64,
    /// From a TAP, and not what its header says.
    pub malformed: u64,
    /// Not sealed by a peer for us.
    pub unsealed: u64,
    /// Sealed, but for no network of ours, or from a station that is not behind that peer.
    pub foreign: u64,
    /// Refused by the kernel.
    pub refused: u64,
}

pub(crate) enum Command {
    Own(Own),
    Peers(Vec<Peer>),
    Network { vni: u32, tap: File },
    Stations { vni: u32, stations: HashMap<Mac, Id> },
    Remove { vni: u32 },
    Status(Sender<Status>),
    Stop,
}

impl fmt::Debug for Own {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Own").field("address", &self.address).finish_non_exhaustive()
    }
}
