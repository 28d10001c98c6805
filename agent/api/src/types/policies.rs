//! Who may reach whom inside a network.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use words::spec::Exposed;

/// Lets endpoints of a network reach others there. Those are closed from then on: what no policy allows does not reach them.
///
/// A party is a name, of an endpoint or a service; a label, as `KEY=VALUE`; or `*`, for everybody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRequest {
    /// The network, by name or id; by default the one that has both.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Who may connect.
    pub from: String,
    /// To whom.
    pub to: String,
    /// To which ports; to all if empty.
    #[serde(default)]
    pub ports: BTreeSet<Exposed>,
}

/// What lets endpoints reach others, or closes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Its id, if it is a policy of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The network's name.
    pub network: String,
    /// Who may connect; `nobody` where a service or a network closes without more.
    pub from: String,
    /// To whom.
    pub to: String,
    /// To which ports; to all if empty.
    pub ports: BTreeSet<Exposed>,
    /// The service, as `service shop_db`, or the `network` whose setting it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set_by: Option<String>,
}

/// Asks whether one party reaches another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTest {
    /// The network, by name or id; by default the one that has both.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Who connects.
    pub from: String,
    /// To whom.
    pub to: String,
    /// To which port; to any if `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<Exposed>,
}

/// Whether one party reaches another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyVerdict {
    /// The network's name.
    pub network: String,
    /// Whether all of the one reach all of the other.
    pub allowed: bool,
    /// What decides, for people.
    pub reason: String,
}

/// Switches something of a network on or off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingRequest {
    /// Off.
    #[serde(default)]
    pub undo: bool,
}

/// Who connects to whom, as all members have counted it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flows {
    /// By network, client and server.
    pub flows: Vec<Flow>,
    /// Names of the nodes that did not answer.
    pub silent: Vec<String>,
    /// Whether a node has counted more than fits into an answer: then its rarest are missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cut: bool,
}

/// Packets from an endpoint to a port of another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// The network's name.
    pub network: String,
    /// The client: the service that it serves, its name, or its address.
    pub from: String,
    /// The server, likewise.
    pub to: String,
    /// The protocol: `tcp`, `udp`, `icmp`…
    pub protocol: String,
    /// The server's port; `None` for a protocol without.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Packets: of what was refused all, of what was seen those that begin something.
    pub packets: u64,
}
