//! The diagnosis of one connection: `overlayd why`.

use serde::{Deserialize, Serialize};

use super::{Event, Protocol};

/// A request to explain why a connection works or fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WhyRequest {
    /// The client: an endpoint's name, `network/name`, alias or ID, a replica such as `shop_db.2`,
    /// a service's name or ID, or `outside` for a client of a published port.
    pub from: String,
    /// The destination as the client names it: a DNS name or an address, or else a replica. For
    /// `outside`, a node, its address or a service.
    pub to: String,
    /// The destination port. Without it, a service's only port is used, or else ICMP echo.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The protocol of `port`: `tcp` or `udp`.
    #[serde(default)]
    pub protocol: Protocol,
}

/// The diagnosis of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WhyAnswer {
    /// Whether a real connection succeeded and no stage failed.
    pub ok: bool,
    /// The stages, in the order in which a connection passes them. The first that failed is the
    /// root cause.
    pub stages: Vec<WhyStage>,
    /// Recent events that concern the path, oldest first.
    #[serde(default)]
    pub events: Vec<Event>,
}

/// The result of one stage of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WhyStage {
    /// The stage: `source`, `dns`, `network`, `port`, `vip`, `backends`, `policy`, `egress`,
    /// `tunnel`, `mtu`, `path`, `firewall`, `conntrack`, `server`, `listener` or `connection`. A
    /// newer agent can send others.
    pub stage: String,
    /// The verdict.
    pub result: StageResult,
    /// What was found, or why the stage was not checked.
    pub message: String,
    /// What to do about a failure or warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// The verdict on a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StageResult {
    /// The stage works.
    Ok,
    /// The stage could not be checked.
    NotChecked,
    /// The stage works, but is degraded.
    Warning,
    /// The stage breaks the connection.
    Failed,
}
