//! What the discovery sockets show. The agent computes it, and the keeper renders it as Docker's
//! API.

pub mod swarm;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use types::MacAddr;
use types::spec::Protocol;

use self::swarm::{Attachment, Swarm};

/// The directory in the run directory that has one directory for each network, under its name.
pub const DIRECTORY: &str = "discovery";
/// The name of the socket in a network's directory.
pub const SOCKET: &str = "docker.sock";
/// The length of the usual abbreviation of a container's ID.
pub const SHORT_ID: usize = 12;

/// The networks that have a discovery socket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The networks by name, and the Swarm socket under [`types::swarm_api::SWARM_SOCKET`].
    pub networks: BTreeMap<String, Network>,
}

/// Everything that one socket shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Network {
    /// The network's ID, in hexadecimal.
    pub id: String,
    /// The subnets.
    pub subnets: Vec<IpNet>,
    /// Whether the network has no outbound access.
    pub internal: bool,
    /// The containers of all hosts, by ID. An ID has 64 hexadecimal digits.
    pub containers: BTreeMap<String, Arc<Container>>,
    /// What Swarm's routes show.
    pub swarm: Arc<Swarm>,
}

/// A container on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    /// The name, without a leading slash. It is unique in the network.
    pub name: String,
    /// The image's name, or an empty string if it is unknown.
    pub image: String,
    /// When the container started, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// Whether proxies may send requests to it. Any other container is shown as exited.
    pub running: bool,
    /// Whether its health check passes, if it has one.
    pub healthy: Option<bool>,
    /// The labels.
    pub labels: BTreeMap<String, String>,
    /// The labels for a Caddy that reads those of the container's service from Swarm's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task_labels: Option<BTreeMap<String, String>>,
    /// The environment variables that proxies read.
    pub env: BTreeMap<String, String>,
    /// The exposed ports.
    pub ports: BTreeSet<(u16, Protocol)>,
    /// The addresses on this network.
    pub addresses: Vec<IpAddr>,
    /// Its addresses on all networks. The Swarm socket has these in place of `addresses`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub attachments: Vec<Attachment>,
    /// The MAC address on this network.
    pub mac: Option<MacAddr>,
    /// The other DNS names on this network.
    pub aliases: Vec<String>,
    /// Whether it only holds the Traefik definitions of containers that do not run. Traefik sees it
    /// as running, and other clients do not see it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_stand_in: bool,
}
