//! The addresses that a node reserves for its replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A request for the addresses of a replica that is about to get a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaAddressRequest {
    /// The project.
    pub project: String,
    /// The service's key in its Compose file.
    pub service: String,
    /// What tells the replica from the service's others on the node, such as its slot.
    pub replica: String,
    /// The names or IDs of its networks.
    pub networks: BTreeSet<String>,
    /// The addresses of the container that it replaces. It keeps those that are available.
    #[serde(default)]
    pub previous: BTreeSet<IpAddr>,
    /// The service's replicas on the node. If this is set, a replica with no reservation takes over
    /// that of an unlisted one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub siblings: BTreeSet<String>,
}

/// The reserved addresses of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaAddresses {
    /// One address for each IP family, by network name. A network is missing if the node's Docker
    /// may refuse a static address on it.
    pub networks: BTreeMap<String, Vec<IpAddr>>,
}
