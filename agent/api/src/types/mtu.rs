//! The MTUs of a host's underlay, paths and networks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The packet sizes that work on this node, in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MtuStatus {
    /// The MTU of the underlay interface.
    pub underlay: u32,
    /// The largest IPv4 packet that endpoints send into each overlay network, by network name.
    pub networks: BTreeMap<String, u32>,
    /// The paths to other nodes that are narrower than the underlay interface, or that drop
    /// fragments.
    pub paths: Vec<NarrowPath>,
}

/// The underlay path to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NarrowPath {
    /// The other node's name.
    pub node: String,
    /// The path MTU in bytes.
    pub mtu: u32,
    /// Whether fragmented packets are lost.
    pub drops_fragments: bool,
}
