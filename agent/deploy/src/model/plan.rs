//! The changes that a command makes.

use std::collections::{BTreeMap, BTreeSet};

use api::types::Deployment;

use super::Container;

/// The part of a project that a command changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    /// The selected services. An empty set selects all.
    pub(crate) services: BTreeSet<String>,
    /// Whether only this node's containers are replaced, as by `overlayd rollout`.
    pub(crate) local_only: bool,
    /// Whether services that the files no longer define are removed.
    pub(crate) prune: bool,
}

/// The changes that bring the cluster to the state of the files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Every selected service. A service depends only on those of earlier waves.
    pub(crate) waves: Vec<Vec<ServicePlan>>,
    pub(crate) orphans: Vec<Orphan>,
    /// What cannot be done while a node is down. The rest proceeds, and the exit code is 1.
    pub(crate) blocked: Vec<String>,
    pub(crate) notices: Vec<String>,
    /// What changes in the mounts of each service, as lines of the plan.
    pub(crate) mount_changes: BTreeMap<String, Vec<String>>,
    /// The changes that leave data behind or cannot be applied, each with its remedy.
    pub(crate) warnings: Vec<String>,
}

/// The changes to one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServicePlan {
    pub(crate) key: String,
    /// Why an old container stops before its replacement starts, such as "it is a job".
    pub(crate) stop_first: Option<String>,
    /// The containers that were replaced while their node was down. They are removed first.
    pub(crate) fenced: Vec<Container>,
    pub(crate) steps: Vec<Step>,
    /// The stopped containers that no step needs. They are removed last.
    pub(crate) garbage: Vec<Container>,
    /// The node of the only replica, if the service is pinned to another node.
    pub(crate) pin: Option<String>,
    /// The base directory of relative mounts on each reachable node that runs the service.
    pub(crate) bases: BTreeMap<String, String>,
    /// The record to write before the steps.
    pub(crate) during: Deployment,
    /// The record to write after the steps.
    pub(crate) after: Deployment,
}

impl ServicePlan {
    /// Whether a step creates a container on `host`.
    pub(crate) fn creates_on(&self, host: &str) -> bool {
        let mut new = self.steps.iter().flat_map(|step| &step.new);
        new.any(|new| matches!(new, New::Create { node, .. } if node == host))
    }
}

/// An addition, a removal, or a replacement, which may cross nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) new: Option<New>,
    pub(crate) old: Option<Container>,
}

/// The container that runs after a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum New {
    /// A container to create. `inherit` has the anonymous volumes that it takes over, by target.
    Create { node: String, inherit: BTreeMap<String, String> },
    /// A current container, which may have to be started or awaited.
    Existing(Box<Container>),
}

/// A service that the files no longer define.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Orphan {
    pub(crate) key: String,
    pub(crate) containers: Vec<Container>,
    /// Whether the service stops first, because another one may need its data or ports.
    pub(crate) early: bool,
}
