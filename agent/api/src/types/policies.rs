//! Network policies, and the flows that were denied or observed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::spec::Exposed;

use crate::text::abridged;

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

/// A request to restrict what containers may connect to outside their networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowToRequest {
    /// The network's name or ID. The default is the only network that `from` is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The containers to restrict, in the syntax of `PolicyRequest`.
    pub from: String,
    /// The allowed destinations, such as `api.example.com:443`. Empty allows none.
    pub allow_to: BTreeSet<String>,
}

/// A request to restrict the clients of published ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcesRequest {
    /// The network's name or ID. The default is the only network that `to` is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The services or containers that publish the ports, in the syntax of `PolicyRequest`.
    pub to: String,
    /// The published ports. Empty means all ports.
    #[serde(default)]
    pub ports: BTreeSet<Exposed>,
    /// The allowed client addresses and ranges. Empty allows none.
    pub sources: BTreeSet<String>,
}

/// A rule that allows traffic to endpoints and isolates them from other traffic.
/// With `allow_to` or `sources`, it restricts traffic across the network's border instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The policy's ID; absent if the rule is a setting of a service or network. The retained rules
    /// of one service share an ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The network's name.
    pub network: String,
    /// The allowed clients. The value `nobody` marks a service or network that isolates endpoints
    /// and allows no client.
    pub from: String,
    /// Whether `from` is that marker, and not a client with the name `nobody`. An agent of 0.5.0
    /// omits it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_client: Option<bool>,
    /// The destinations.
    pub to: String,
    /// The destination ports. Empty means all ports.
    pub ports: BTreeSet<Exposed>,
    /// The origin of a rule that is a setting: `network`, or a service, as in `service shop_db`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set_by: Option<String>,
    /// The removed or moved service whose containers keep this rule until they stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retained_from: Option<String>,
    /// The destinations outside its networks that `from` may connect to. `to` is then `outside`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_to: Option<Vec<String>>,
    /// The client ranges that may connect to the published `ports` of `to`. `from` is then
    /// `outside`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sources: Option<Vec<String>>,
}

impl Policy {
    /// The value of `from` in a setting that allows no client.
    pub const NO_CLIENT: &str = "nobody";

    /// Whether it is a setting that isolates endpoints and allows no client.
    pub fn allows_no_client(&self) -> bool {
        self.no_client.unwrap_or_else(|| {
            self.from == Self::NO_CLIENT && self.set_by.is_some() && self.allow_to.is_none()
        })
    }

    /// The allowed clients, as text for a table.
    pub fn clients(&self) -> String {
        party_text(&self.from, self.sources.as_deref())
    }

    /// The destinations, as text for a table.
    pub fn destinations(&self) -> String {
        party_text(&self.to, self.allow_to.as_deref())
    }
}

fn party_text(party: &str, list: Option<&[String]>) -> String {
    match list {
        None => party.into(),
        Some([]) => format!("{party}: none"),
        Some(list) => format!("{party}: {}", abridged(list, 3, ", ")),
    }
}

/// A request to evaluate the policies for a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTest {
    /// The network's name or ID. The default is the network that both sides share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The client, in the syntax of `PolicyRequest`, or the address of a published port's client.
    pub from: String,
    /// The destination, in the syntax of `PolicyRequest`, or an external DNS name or address.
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

impl PolicyVerdict {
    /// The end of the reason if the connection needs no rule. The JSON has no field for that, and
    /// clients read it from agents of every supported release, so this text must not change.
    pub const NOT_ISOLATED: &str = ": no policy isolates it";

    /// Whether the connection is allowed without any rule.
    pub fn is_open(&self) -> bool {
        self.reason.ends_with(Self::NOT_ISOLATED)
    }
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
    /// The server: its service, its endpoint name, its DNS name or its address.
    pub to: String,
    /// The IP protocol, such as `tcp`, `udp` or `icmp`; or `dns` for queries that `allow_to` denied.
    pub protocol: String,
    /// The server's port; absent for a protocol without ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// For a denied flow, the number of packets. For an observed flow, the number of packets that
    /// opened a connection.
    pub packets: u64,
    /// The `allow_to` or `sources` lists that deny the flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
}
