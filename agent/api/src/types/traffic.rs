//! Traffic counters of services.

use serde::{Deserialize, Serialize};

/// Traffic counters of services, summed over all members. They restart when their nftables tables
/// are rewritten, and for a backend that gets no traffic for a day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// When the counters were read, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// The counters, by service and backend.
    pub backends: Vec<TrafficOfBackend>,
    /// The names of members that did not respond. Traffic that entered through them is missing.
    pub silent: Vec<String>,
    /// The members that were not asked before the query's deadline. They may be healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_asked: Vec<String>,
    /// The members whose response was full. Their backends with the least traffic may be missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub truncated: Vec<String>,
}

/// The traffic counters of one backend of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficOfBackend {
    /// The service's full name.
    pub service: String,
    /// The service's ID.
    pub service_id: String,
    /// The endpoint's name, a prefix of its ID, or its address if it no longer exists.
    pub backend: String,
    /// The endpoint's ID; absent if it no longer exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_id: Option<String>,
    /// The name of the endpoint's network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The name of the endpoint's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The number of connections and datagram flows.
    pub connections: u64,
    /// Bytes sent to the backend, including IP headers.
    pub sent_bytes: u64,
    /// Bytes received from the backend, including IP headers.
    pub received_bytes: u64,
}
