//! The results of path MTU probes.

use std::collections::BTreeMap;

use gossip::NodeId;
use serde::{Deserialize, Serialize};

/// What this host has measured of its paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathMtus {
    /// The paths that are narrower than this host's underlay interface, or that drop fragments.
    pub peers: BTreeMap<NodeId, PathMtu>,
    /// Whether the kernel is able to send on an IPv6 route whose MTU is below 1,280.
    pub small_ipv6_routes: bool,
}

/// The underlay path to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathMtu {
    /// The largest unfragmented IP packet, in bytes. It is at most the MTU of either host's
    /// interface.
    pub mtu: u32,
    /// Whether fragmented packets are lost.
    pub drops_fragments: bool,
}
