//! The protocol levels in the cluster state, and the records that this build cannot apply.

use std::collections::{BTreeMap, BTreeSet};

use types::NetworkId;

use super::{ClusterState, Node};
use crate::level::Level;
use crate::record::{Record, RecordKey};

/// The cluster's level, and the records that a newer build wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compatibility {
    /// The cluster's level.
    pub level: Level,
    /// The prevailing records that have fields unknown to this build, by kind and key. A rewrite
    /// copies those fields.
    pub extended: BTreeMap<RecordKey, Record>,
    /// The valid records that this build must understand and does not.
    pub unsupported: Vec<Unsupported>,
}

impl Default for Compatibility {
    fn default() -> Self {
        Self { level: Level::LOWEST, extended: BTreeMap::new(), unsupported: Vec::new() }
    }
}

/// A manager's record whose kind, or one of whose fields, is must-understand and unknown to this
/// build.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    /// The record.
    pub record: Record,
    /// The networks that it suspends on this host; `None` for all.
    pub networks: Option<BTreeSet<NetworkId>>,
}

impl Node {
    /// The highest level that it supports; `None` until it has published facts with a level.
    pub fn level(&self) -> Option<Level> {
        self.facts.as_ref()?.level
    }
}

impl ClusterState {
    /// The cluster's level.
    pub fn level(&self) -> Level {
        self.compatibility.level
    }

    /// The members that are not known to support `level`.
    pub fn members_below(&self, level: Level) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(move |node| node.level() < Some(level))
    }

    /// Checks that the cluster is at level `needed` or above.
    ///
    /// # Errors
    /// The cluster's level is lower. The error names the hosts to upgrade.
    pub fn require_level(&self, needed: Level) -> Result<(), LevelError> {
        let cluster = self.level();
        if cluster >= needed {
            return Ok(());
        }
        let hosts = self.node_names(self.members_below(needed).map(|node| node.id));
        Err(LevelError { needed, cluster, hosts })
    }

    /// Whether this host must forward no traffic on a network, because it does not understand a
    /// restriction on it, or because another network holds its VNI.
    pub fn is_suspended(&self, network: NetworkId) -> bool {
        let suspends = |on: &BTreeSet<NetworkId>| on.contains(&network);
        self.compatibility
            .unsupported
            .iter()
            .any(|unsupported| unsupported.networks.as_ref().is_none_or(suspends))
            || self.networks.get(&network).is_some_and(|network| network.vni_conflict.is_some())
    }
}

/// A change that needs a higher protocol level.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this needs protocol level {needed}, {}", match hosts.as_slice() {
    [] => format!("and the cluster is at level {cluster}"),
    hosts => format!("which these hosts do not support: {}", hosts.join(", ")),
})]
pub struct LevelError {
    /// The level that it needs.
    pub needed: Level,
    /// The cluster's level.
    pub cluster: Level,
    /// The names of the hosts to upgrade.
    pub hosts: Vec<String>,
}
