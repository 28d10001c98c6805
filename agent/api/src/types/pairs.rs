//! Connectivity tests between pairs of hosts.

use serde::{Deserialize, Serialize};

use super::LinkQuality;

/// A request to test connectivity between hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRequest {
    /// The nodes to test, by name or ID. Empty means all nodes.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// Whether to also measure TCP throughput, for 1 s on each of at most 12 paths per transport.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub throughput: bool,
}

/// The result of a connectivity test from one host to another. `named`, `ipv4` and `ipv6` are those
/// of the first tested transport.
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
    /// The MTU of the underlay path in bytes; absent unless it is narrower than the interface, or
    /// drops fragments.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_mtu: Option<u32>,
    /// The name of the hub, if the path passes through it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Whether the path is encrypted on every network, because an address of it is not trusted.
    #[serde(default)]
    pub encrypted: bool,
    /// A description of the first failure; `null` if nothing failed.
    pub wrong: Option<String>,
    /// Why the pair was not tested, such as both hosts being behind NAT. This is not a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<String>,
    /// The result for each transport, the cluster's default first. It is absent if the pair was not
    /// tested.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transports: Vec<TransportResult>,
}

/// The result of a connectivity test from one host to another, over one transport.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TransportResult {
    /// `vxlan` for plain paths, or `wireguard` for encrypted ones.
    pub transport: String,
    /// The transport's UDP port.
    pub port: u16,
    /// Whether the DNS name of the other host's test endpoint resolved in the test sandbox.
    pub named: bool,
    /// The IPv4 result between the test sandboxes; `null` if no packet returned.
    pub ipv4: Option<Through>,
    /// The IPv6 result between the test sandboxes; `null` if no packet returned.
    pub ipv6: Option<Through>,
    /// Whether packets arrive in this direction. It is tested only if no packet returned, and
    /// absent if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrives: Option<bool>,
    /// The throughput of one TCP connection in Mbit/s; absent if it was not measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub throughput_mbps: Option<f64>,
    /// A description of the failure; `null` if nothing failed.
    pub wrong: Option<String>,
    /// Why this transport was not tested, such as NAT between the hosts. This is not a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<String>,
}

impl TransportResult {
    /// The loss and latency of the IP family with the higher loss.
    pub fn quality(&self) -> Option<LinkQuality> {
        let both = self.ipv4.iter().chain(&self.ipv6).filter_map(|family| family.quality);
        both.max_by_key(|quality| (quality.is_lossy(), quality.loss_percent()))
    }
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
    /// The loss and latency of small packets; absent if they are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quality: Option<LinkQuality>,
}
