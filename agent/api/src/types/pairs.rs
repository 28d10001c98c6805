//! Connectivity tests between pairs of hosts.

use serde::{Deserialize, Serialize};

/// A request to test connectivity between hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRequest {
    /// The nodes to test, by name or ID. Empty means all nodes.
    #[serde(default)]
    pub nodes: Vec<String>,
}

/// The result of a connectivity test from one host to another.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pair {
    /// The name of the node that ran the test.
    pub from: String,
    /// The name of the node that was tested.
    pub to: String,
    /// The round-trip time between the agents in milliseconds; `null` if there was no response.
    pub gossip_ms: Option<f64>,
    /// Whether the DNS name of the other host's test endpoint resolved in the test sandbox.
    pub named: bool,
    /// The IPv4 result between the test sandboxes; `null` if no packet returned.
    pub ipv4: Option<Through>,
    /// The IPv6 result between the test sandboxes; `null` if no packet returned.
    pub ipv6: Option<Through>,
    /// The MTU of the underlay path in bytes; absent unless it is narrower than the interface, or drops fragments.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_mtu: Option<u32>,
    /// A description of the failure; `null` if the test passed.
    pub wrong: Option<String>,
}

/// The result of a round trip through the tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Through {
    /// The round-trip time in milliseconds.
    pub ms: f64,
    /// The working MTU, which is the size of the largest test packet, in bytes.
    pub mtu: u32,
    /// Whether a packet of that size made the round trip.
    pub whole: bool,
}
