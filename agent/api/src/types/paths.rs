//! Which paths between hosts are encrypted.

use serde::{Deserialize, Serialize};

/// How this node sends to the other members, on networks that are not always encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathStatus {
    /// The cluster's trusted ranges, such as `private,203.0.113.0/27`; `null` below protocol level 7.
    pub trusted: Option<String>,
    /// The members that get plain VXLAN, between two trusted addresses.
    pub plain: Vec<String>,
    /// The members that get WireGuard.
    pub encrypted: Vec<String>,
    /// The members that get plain VXLAN although an address is not private. It is empty from protocol
    /// level 7.
    pub cleartext: Vec<String>,
}

/// How a member sends to one peer, on networks that are not always encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathKind {
    /// Plain VXLAN.
    Plain,
    /// WireGuard.
    Encrypted,
    /// WireGuard through the hub.
    Relayed,
}
