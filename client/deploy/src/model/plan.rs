//! The changes that a command makes.

use std::collections::{BTreeMap, BTreeSet};

use api::types::{Deployment, Dialect, Standby};

use super::{Container, ContainerIds, ContractChange, Quorum, State};

/// The part of a project that a command changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    /// The selected services. An empty set selects all.
    pub(crate) services: BTreeSet<String>,
    /// Whether an empty set selects no service instead.
    pub(crate) is_exact: bool,
    /// Whether only this node's containers are replaced, as by `overlayd rollout`.
    pub(crate) local_only: bool,
    /// Whether services that the files no longer define are removed.
    pub(crate) prune: bool,
    /// Whether stateless replicas move until the hosts have even shares.
    pub(crate) rebalance: bool,
    /// The node that the stateless replicas and the standbys leave. It counts as drained.
    pub(crate) vacate: Option<String>,
    /// Whether the services come from a saved release instead of from files.
    pub(crate) is_replay: bool,
    /// Whether healthy replicas may stop although others are missing or unhealthy.
    pub(crate) ignores_quorum: bool,
    /// Whether services may lose the restrictions of their old networks.
    pub(crate) lifts_restrictions: bool,
}

impl Scope {
    /// Whether replicas are placed by the load of all projects, without a preference for this node.
    pub(crate) fn spreads(&self, dialect: Dialect) -> bool {
        dialect == Dialect::Swarm || self.rebalance || self.vacate.is_some()
    }
}

/// The changes that bring the cluster to the state of the files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Every selected service. A service depends only on those of earlier waves.
    pub(crate) waves: Vec<Vec<ServicePlan>>,
    pub(crate) orphans: Vec<Orphan>,
    /// What cannot be done while a node is down, or cannot leave the node to vacate. The rest
    /// proceeds, and the exit code is 1.
    pub(crate) blocked: Vec<String>,
    pub(crate) notices: Vec<String>,
    /// The drained nodes on which replicas stay, by service.
    pub(crate) drained: BTreeMap<String, Vec<String>>,
    /// The full names of the selected services with a replica on a node that is neither down nor
    /// drained.
    pub(crate) available: BTreeSet<String>,
    /// Why a service of the Swarm dialect would not survive its hosts, as a line of the plan.
    pub(crate) ties: BTreeMap<String, String>,
    /// What changes in the mounts of each service, as lines of the plan.
    pub(crate) mount_changes: BTreeMap<String, Vec<String>>,
    /// The copied files and permissions that change in place, as lines of the plan by service.
    pub(crate) file_changes: BTreeMap<String, BTreeSet<String>>,
    /// What leaves data behind, cannot be applied or lacks standbys, each with its remedy.
    pub(crate) warnings: Vec<String>,
    /// How each service would start without data that it is known to have. The run is refused.
    pub(crate) data_losses: BTreeMap<String, Vec<String>>,
    /// Those of the `data_losses` that ask for a backup because a node was removed.
    pub(crate) removed_node_losses: BTreeMap<String, BTreeSet<String>>,
    /// Settings of the files that existing volumes cannot get. The run is refused.
    pub(crate) volume_conflicts: Vec<String>,
}

impl Plan {
    pub(crate) fn add_data_losses(&mut self, key: &str, losses: impl IntoIterator<Item = String>) {
        for loss in losses {
            self.data_losses.entry(key.to_owned()).or_default().push(loss);
        }
    }

    /// Drops the losses that ask for a backup of the service `key`, and keeps its other ones.
    pub(crate) fn drop_removed_node_losses(&mut self, key: &str) {
        let Some(dropped) = self.removed_node_losses.remove(key) else { return };
        let mut losses = self.data_losses.remove(key).unwrap_or_default();
        losses.retain(|loss| !dropped.contains(loss));
        self.add_data_losses(key, losses);
    }
}

/// The changes to one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServicePlan {
    pub(crate) key: String,
    /// Why an old container stops before its replacement starts, such as "it is a job".
    pub(crate) stop_first: Option<String>,
    pub(crate) contract_change: ContractChange,
    /// The limit on unavailable replicas, if the service is replicated and has data.
    pub(crate) quorum: Option<Quorum>,
    /// The containers that were replaced while their node was down. They are removed first.
    pub(crate) fenced: Vec<Container>,
    pub(crate) steps: Vec<Step>,
    /// The number of leading steps that remove a slot's second container, before any start.
    pub(crate) duplicate_count: usize,
    /// The replicas, if the service needs no step.
    pub(crate) settled: Vec<Container>,
    /// The number of replicas that have completed, and whose containers are gone.
    pub(crate) completed: usize,
    pub(crate) standbys: StandbyPlan,
    /// The replaced containers on nodes that are down. Their agents stop them after the commit.
    pub(crate) given_up: ContainerIds,
    /// Whether they are given up before the first step instead, because others take their slots.
    pub(crate) gives_up_first: bool,
    /// The stopped containers that no step needs. They are removed last.
    pub(crate) garbage: Vec<Container>,
    /// The node of the only replica, if the service is pinned to another node.
    pub(crate) pin: Option<String>,
    /// The base directory of relative mounts on each reachable node with a replica or a standby.
    pub(crate) bases: BTreeMap<String, String>,
    /// The nodes that get their first copy of the data, each with the key of its rank.
    pub(crate) empty_nodes: BTreeMap<String, String>,
    /// The record to write before the steps.
    pub(crate) during: Deployment,
    /// The record to write after the steps. The run adds the replicas and the new standbys.
    pub(crate) after: Deployment,
}

impl ServicePlan {
    /// Whether the networks change while the replicas are replaced in batches. A joint move gains
    /// from a switch only if the old containers keep running.
    pub(crate) fn rolls_across_networks(&self) -> bool {
        self.contract_change == ContractChange::SharedNetworks
            || self.contract_change == ContractChange::JointMove && self.stop_first.is_some()
    }

    /// The node of each replica and standby to create.
    pub(crate) fn creations(&self) -> impl Iterator<Item = &String> {
        let replicas = self.steps.iter().filter_map(|step| match &step.new {
            Some(New::Create { node, .. }) => Some(node),
            _ => None,
        });
        replicas.chain(&self.standbys.added)
    }

    /// The containers that a successful run removes.
    pub(crate) fn removals(&self) -> impl Iterator<Item = &Container> {
        let replaced = self.steps.iter().flat_map(|step| &step.old);
        replaced.chain(&self.fenced).chain(&self.garbage).chain(self.standbys.old())
    }

    /// The slots of the containers that `host` has after the run. `None` stands for all that have
    /// no slot.
    pub(crate) fn slots_on(&self, host: &str) -> BTreeSet<Option<u32>> {
        let new = self.steps.iter().filter_map(|step| step.new.as_ref().map(New::place));
        let settled = self.settled.iter().map(|replica| (replica.node.as_str(), replica.slot));
        let standbys = self.standbys.added.iter().map(|node| (node.as_str(), None));
        let all = new.chain(settled).chain(standbys);
        all.filter(|(node, _)| *node == host).map(|(_, slot)| slot).collect()
    }

    pub(crate) fn creates_on(&self, host: &str) -> bool {
        self.creations().any(|node| node == host)
    }

    /// Whether the service has or gets standbys, and its containers or failover settings change.
    pub(crate) fn changes_failover(&self) -> bool {
        let StandbyPlan { added, removed, lost, .. } = &self.standbys;
        let has_changes = match (&self.during.failover, &self.after.failover) {
            (Some(old), Some(new)) => {
                old.updating || old.delay_ms != new.delay_ms || !self.steps.is_empty()
            }
            (old, new) => old != new,
        };
        has_changes || !added.is_empty() || !removed.is_empty() || !lost.is_empty()
    }
}

/// The changes to a service's standbys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StandbyPlan {
    /// Whether too few fit, but more may once a host is back. `status` must then report the risk.
    pub(crate) awaits_hosts: bool,
    /// The standbys that stay, in the order in which they start.
    pub(crate) kept: Vec<Container>,
    /// The node of each new standby. They rank after the kept ones.
    pub(crate) added: Vec<String>,
    /// The standbys to remove, each with a reason such as "is outdated".
    pub(crate) removed: Vec<(Container, &'static str)>,
    /// The listed standbys that were pruned, or whose node is down.
    pub(crate) lost: Vec<Standby>,
}

impl StandbyPlan {
    /// The standbys to remove.
    pub(crate) fn old(&self) -> impl Iterator<Item = &Container> {
        self.removed.iter().map(|(standby, _)| standby)
    }

    pub(crate) fn removes_running(&self) -> bool {
        self.old().any(|standby| standby.state == State::Running)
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
    Create { node: String, slot: Option<u32>, inherit: BTreeMap<String, String> },
    /// A current container, which may have to be started or awaited.
    Existing(Box<Container>),
}

impl New {
    /// The container's node and slot.
    pub(crate) fn place(&self) -> (&str, Option<u32>) {
        match self {
            Self::Create { node, slot, .. } => (node, *slot),
            Self::Existing(container) => (&container.node, container.slot),
        }
    }
}

/// A service that the files no longer define.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Orphan {
    pub(crate) key: String,
    pub(crate) containers: Vec<Container>,
    /// Whether the service stops first, because another one may need its data or ports.
    pub(crate) early: bool,
}
