//! What `overlayd up` reads from the cluster and records in it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::ServiceRequest;

/// Where `overlayd up` placed the containers of a service. Nodes are given by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    /// The project's name.
    pub project: String,
    /// The service's name within the project, in lower case. The service need not be applied.
    pub service: String,
    /// The number of containers that should be running; 0 for a job and after `overlayd down`.
    #[serde(default)]
    pub replicas: u32,
    /// The number of containers on each node.
    #[serde(default)]
    pub nodes: BTreeMap<String, u32>,
    /// The nodes that hold the service's data, each with its base directory for relative mounts.
    /// The directory is empty if the service has no such mount.
    #[serde(default)]
    pub data: BTreeMap<String, String>,
    /// The nodes whose containers were replaced while the node was down. The containers that
    /// `overlayd up` started there get no traffic.
    #[serde(default)]
    pub replaced: BTreeSet<String>,
}

/// The current definitions and deployments of a project's services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectState {
    /// The services, sorted by name. Applying them changes nothing.
    #[serde(default)]
    pub services: Vec<ServiceRequest>,
    /// The deployments, sorted by service. They omit removed nodes.
    #[serde(default)]
    pub deployments: Vec<Deployment>,
}

/// A request to change a node's labels. A node has at most 64, each of at most 255 bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLabelsRequest {
    /// The labels to add or replace.
    #[serde(default)]
    pub add: BTreeMap<String, String>,
    /// The keys to remove first. Keys that the node does not have are ignored.
    #[serde(default)]
    pub remove: BTreeSet<String>,
}
