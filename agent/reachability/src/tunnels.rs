//! The tunnels between this host and its peers, and the probe results for each.

use std::collections::BTreeSet;
use std::time::Instant;

use gossip::{ClusterState, NetworkId, NodeId};
use imbl::{OrdMap, OrdSet};

/// The protocol that carries an overlay network between hosts. Each has its own UDP port, so one
/// can fail without the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    /// Plain VXLAN.
    Vxlan,
    /// VXLAN inside WireGuard.
    Wireguard,
}

impl Transport {
    /// The transport of a path that is encrypted or not.
    pub fn new(is_encrypted: bool) -> Self {
        if is_encrypted { Self::Wireguard } else { Self::Vxlan }
    }

    /// Its name in the API and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::Wireguard => "wireguard",
        }
    }

    /// Its UDP port in this cluster.
    pub fn port(self, state: &ClusterState) -> u16 {
        match self {
            Self::Vxlan => state.genesis.vxlan_port,
            Self::Wireguard => state.genesis.wireguard_port,
        }
    }
}

/// One transport to one peer. It carries all shared networks that use this transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tunnel {
    /// The host at the other end.
    pub peer: NodeId,
    /// The protocol.
    pub transport: Transport,
}

impl Tunnel {
    /// Both possible tunnels to a peer.
    pub fn all_to(peer: NodeId) -> [Self; 2] {
        [Transport::Vxlan, Transport::Wireguard].map(|transport| Self { peer, transport })
    }
}

/// Whether a peer responds to probes through a tunnel. The order is from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TunnelStatus {
    /// Its probes have failed.
    Down,
    /// It responds after flapping, and is used again if it keeps responding until `until`.
    Recovering {
        /// The end of its flap penalty.
        until: Instant,
    },
    /// It responds.
    Up,
}

/// The current probe results. Successive reports share their unchanged entries, so they are cheap
/// to compare.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ProbeReport {
    /// The status of each tunnel. A new tunnel is omitted until it has responded or failed.
    pub tunnels: OrdMap<Tunnel, TunnelStatus>,
    /// The tunnels that are up and probed often enough to notice a new firewall rule within
    /// seconds. Within the probe budget, these are all that are up. Above it, they are those with
    /// recent traffic, and those to egress nodes.
    pub active: OrdSet<Tunnel>,
    /// The tunnels that stay down although their peer's agent responds. When a whole host is cut
    /// off or returns, its tunnels and its agent change state seconds apart, which does not count.
    pub blocked: OrdSet<Tunnel>,
    /// This host's networks on which no first probe is outstanding. A new endpoint waits until its
    /// network is listed.
    pub settled: BTreeSet<NetworkId>,
    /// Whether this host has more peers than its probe budget. A tunnel may then have no status for
    /// minutes.
    pub is_limited: bool,
}

impl ProbeReport {
    /// Whether a tunnel has failed its probes.
    pub fn is_down(&self, tunnel: Tunnel) -> bool {
        self.tunnels.get(&tunnel) == Some(&TunnelStatus::Down)
    }

    /// The status of the best tunnel to a peer.
    pub fn of_peer(&self, peer: NodeId) -> Option<TunnelStatus> {
        Tunnel::all_to(peer).iter().filter_map(|tunnel| self.tunnels.get(tunnel)).copied().max()
    }
}
