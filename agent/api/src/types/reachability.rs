//! How each host reaches its peers, according to the probes that it sends anyway.

use serde::{Deserialize, Serialize};

use super::{LinkQuality, PathKind};

/// The reachability between members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reachability {
    /// The reports, sorted by node name. A worker has only its own.
    pub reports: Vec<ReachabilityReport>,
    /// The names of the members that did not respond.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// The members that were not asked before the query's deadline. They may be healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_asked: Vec<String>,
    /// Always empty.
    #[serde(default)]
    pub unsupported: Vec<String>,
}

/// How one member reaches the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachabilityReport {
    /// The name of the member that reports.
    pub node: String,
    /// Its peers.
    pub peers: Vec<PeerReachability>,
}

/// How a member reaches one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReachability {
    /// The peer's name.
    pub node: String,
    /// Whether its agent responds, directly or through other members; absent before the first
    /// probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<ProbeState>,
    /// How the member sends to it; absent from a member with 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathKind>,
    /// Whether it responds through VXLAN; absent if no shared network uses that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vxlan: Option<ProbeState>,
    /// Whether it responds through WireGuard; absent if no shared network uses that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wireguard: Option<ProbeState>,
    /// The recent loss and latency through VXLAN; absent if they are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vxlan_quality: Option<LinkQuality>,
    /// The recent loss and latency through WireGuard; absent if they are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wireguard_quality: Option<LinkQuality>,
}

/// The result of periodic probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeState {
    /// The peer responds.
    Up,
    /// The agent has missed a probe, or the tunnel is recovering after flapping.
    Unstable,
    /// The peer does not respond.
    Down,
}
