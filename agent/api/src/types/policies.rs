//! Network policies, and the flows that were denied or observed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::spec::Exposed;

/// A request to allow traffic between endpoints of a network. The destinations become isolated:
/// they accept only what some policy allows.
///
/// `from` and `to` are each the name of an endpoint or service, a label as `KEY=VALUE`, or `*` for
/// all endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRequest {
    /// The network's name or ID. The default is the network that both sides share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The clients to allow.
    pub from: String,
    /// The destinations.
    pub to: String,
    /// The destination ports. Empty means all ports.
    #[serde(default)]
    pub ports: BTreeSet<Exposed>,
}

/// A rule that allows traffic to endpoints and isolates them from other traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The policy's ID; absent if the rule is a setting of a service or network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The network's name.
    pub network: String,
    /// The allowed clients. The value `nobody` marks a service or network that isolates endpoints
    /// and allows no client.
    pub from: String,
    /// The destinations.
    pub to: String,
    /// The destination ports. Empty means all ports.
    pub ports: BTreeSet<Exposed>,
    /// The origin of a rule that is a setting: `network`, or a service, as in `service shop_db`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set_by: Option<String>,
}

/// A request to evaluate the policies for a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTest {
    /// The network's name or ID. The default is the network that both sides share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The client, in the syntax of `PolicyRequest`.
    pub from: String,
    /// The destination, in the same syntax.
    pub to: String,
    /// The destination port. Omit it to ask about any port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<Exposed>,
}

/// Whether the policies allow a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyVerdict {
    /// The network's name.
    pub network: String,
    /// Whether every matching client may reach every matching destination.
    pub allowed: bool,
    /// An explanation of the verdict, as text.
    pub reason: String,
}

/// A request to turn on a setting of a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingRequest {
    /// Turn the setting off instead.
    #[serde(default)]
    pub undo: bool,
}

/// Flows between endpoints, summed over all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flows {
    /// The flows, sorted by network, client and server.
    pub flows: Vec<Flow>,
    /// The names of members that did not respond.
    pub silent: Vec<String>,
    /// The members that were not asked before the query's deadline. They may be healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_asked: Vec<String>,
    /// Whether a node's list was truncated to fit into its response. Its least frequent flows are
    /// then missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cut: bool,
}

/// Traffic from a client to one port of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// The network's name.
    pub network: String,
    /// The client: its service, its endpoint name or its address.
    pub from: String,
    /// The server: its service, its endpoint name or its address.
    pub to: String,
    /// The IP protocol, such as `tcp`, `udp` or `icmp`.
    pub protocol: String,
    /// The server's port; absent for a protocol without ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// For a denied flow, the number of packets. For an observed flow, the number of packets that
    /// opened a connection.
    pub packets: u64,
}
