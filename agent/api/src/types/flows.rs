//! Flow history: which workloads connected to which, aggregated per edge.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Selects flows. An edge must meet all given conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowQuery {
    /// How far to look back, in seconds. By default, as far as the history reaches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_seconds: Option<u64>,
    /// The earliest time to include, in Unix milliseconds. Unlike `since_seconds`, it does not move
    /// between queries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_unix_ms: Option<u64>,
    /// The source: a service, endpoint, DNS name or address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The destination: a service, endpoint, DNS name or address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Whether to select only the flows that a policy denied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub denied: bool,
}

/// The merged flows of all members that responded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowHistory {
    /// The edges, sorted by source, destination and port.
    pub edges: Vec<FlowEdge>,
    /// The members that are down or did not respond in time.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// The members that were not asked before the query's deadline. They may be healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_asked: Vec<String>,
    /// The members that collect no flows, because collection is turned off or their overlayd is too
    /// old.
    #[serde(default)]
    pub not_collecting: Vec<String>,
    /// The members that had more flows than their history or one response holds, or whose history
    /// starts within the period.
    #[serde(default)]
    pub truncated: Vec<String>,
    /// The members that are in `truncated` only because their agent restarted during the period.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restarted: Vec<String>,
}

/// The connections from one source to one port of a destination, with one verdict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowEdge {
    /// The side that opened the connections.
    pub from: FlowPeer,
    /// The side that they were addressed to.
    pub to: FlowPeer,
    /// The IP protocol, such as `tcp`, `udp` or `icmp`; or `dns` for queries that `allow_to` denied,
    /// and for the SRV and similar lookups that `policy learn` records.
    pub protocol: String,
    /// The destination port, if the protocol has ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Whether a policy denied the connections.
    pub denied: bool,
    /// The policy that allows the connections, or the cause of their denial. It is absent if no
    /// policy applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The names or addresses that `allow_to` must list for these connections. It is empty if they
    /// were denied, or stay on the client's networks.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub outbound_hosts: BTreeSet<String>,
    /// The number of connections, or of denied attempts.
    pub connections: u64,
    /// How many of the TCP connections were refused, for example because nothing listens.
    #[serde(default)]
    pub refused: u64,
    /// The bytes that were sent in both directions, with IP headers.
    pub bytes: u64,
    /// When traffic was last seen, in Unix milliseconds.
    pub last_unix_ms: u64,
}

/// One side of a flow.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FlowPeer {
    /// What `name` refers to.
    pub kind: FlowPeerKind,
    /// A service's full name, an endpoint's or node's name, the DNS name that the container
    /// resolved, or an address.
    pub name: String,
}

/// The kind of a [`FlowPeer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlowPeerKind {
    /// A service: its VIP, or any of its backends.
    Service,
    /// An endpoint that belongs to no service.
    Endpoint,
    /// A host of the cluster.
    Node,
    /// A client or server outside the cluster.
    External,
}
