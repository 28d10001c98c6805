//! The records for `overlayd up`: node labels, and where each service's containers were placed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::NodeId;

use super::codec::{body, revision};
use crate::level::Level;

/// The labels that managers gave a node. Key: the node's id. The highest (revision, HLC, NodeId)
/// wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLabels {
    /// The node.
    pub node: NodeId,
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// All its labels.
    pub labels: BTreeMap<String, String>,
}

/// Where `overlayd up` placed the containers of a Compose service. Key: `PROJECT/SERVICE`. The
/// highest (revision, HLC, NodeId) wins. The record outlives the service, as its volumes do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    /// The project.
    pub project: String,
    /// The service's key in its Compose file, in lower case.
    pub service: String,
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// The number of containers that should be running.
    pub replicas: u32,
    /// The number of containers on each node.
    pub nodes: BTreeMap<NodeId, u32>,
    /// The nodes that hold its data, each with its base directory for relative mounts.
    pub data: BTreeMap<NodeId, String>,
    /// The nodes whose containers were replaced while the node was down.
    pub replaced: BTreeSet<NodeId>,
}

impl Deployment {
    /// The key of a service's record. Project names have no slash, so keys are unambiguous.
    pub fn key_of(project: &str, service: &str) -> Vec<u8> {
        format!("{project}/{service}").to_lowercase().into_bytes()
    }
}

body!(
    NodeLabels,
    NodeLabels,
    |this| this.node.as_bytes().to_vec(),
    revision!();
    fn level(&self) -> Level {
        Level::STACKS
    }
);

body!(
    Deployment,
    Deployment,
    |this| Self::key_of(&this.project, &this.service),
    revision!();
    fn level(&self) -> Level {
        Level::STACKS
    }
);
