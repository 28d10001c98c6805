//! The state of a host's eBPF fast path.

use serde::{Deserialize, Serialize};

/// Whether this node forwards traffic between endpoints with eBPF programs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FastPathStatus {
    /// The `fast_path` setting: `auto`, `on` or `off`.
    pub mode: String,
    /// Whether the programs are loaded and up to date.
    pub active: bool,
    /// Why it is not active or, if it is, why traffic to some hosts does not use it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The number of endpoints on this node that can use it.
    pub local_endpoints: usize,
    /// The number of endpoints on other nodes that it reaches.
    pub remote_endpoints: usize,
    /// Which traffic is slower than it could be on this node, such as for lack of a kernel feature.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub limits: Vec<String>,
}
