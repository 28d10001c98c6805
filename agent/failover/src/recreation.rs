//! Decides which containers an agent saves, and which of them it creates again after a prune.

use std::collections::{BTreeMap, BTreeSet};

use gossip::{ClusterState, Deployment, NodeId, Reports};
use requests::jobs::has_completed;

use crate::container::{Container, Status};

/// What to do about a saved container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict<'a> {
    /// Nothing.
    Keep,
    /// Delete its saved settings.
    Forget,
    /// Create it again, after removing it if it exists. The deployment lists it under this short ID.
    Recreate(&'a str),
}

/// The containers of one host, and the records about them.
#[derive(Clone, Copy)]
pub struct Inventory<'a> {
    /// The records.
    pub state: &'a ClusterState,
    /// The host.
    pub node: NodeId,
    /// Docker's containers. `None` while Docker is down.
    pub containers: Option<&'a [Container]>,
}

impl Inventory<'_> {
    /// Whether the container's settings should be saved.
    pub fn should_save(&self, container: &Container) -> bool {
        !container.is_parked() && !container.is_incomplete() && self.listed_id(container).is_some()
    }

    /// Judges a saved container. A replica returns only if it has [failed to
    /// start](Container::has_failed_start), because a user has stopped or removed any other one.
    pub fn judge<'s>(&self, saved: &'s Container) -> Verdict<'s> {
        let Some(listed) = self.listed_id(saved) else { return Verdict::Forget };
        let Some(containers) = self.containers else { return Verdict::Keep };
        let mut complete = containers.iter().filter(|container| !container.is_incomplete());
        match complete.find(|container| container.known_ids().any(|id| id == listed)) {
            Some(existing) if existing.is_parked() => Verdict::Forget,
            Some(existing) if !self.is_stranded(saved, existing) => Verdict::Keep,
            None if saved.is_standby() => Verdict::Recreate(listed),
            None if !saved.has_failed_start => Verdict::Forget,
            _ if saved.has_current_definition(self.state) && self.lacks_replica(saved) => {
                Verdict::Recreate(listed)
            }
            _ => Verdict::Keep,
        }
    }

    /// Whether a sidecar awaits a start that must fail, because it names its owner by an old ID.
    fn is_stranded(&self, saved: &Container, existing: &Container) -> bool {
        existing.id == saved.id
            && !existing.runs()
            && saved.has_failed_start
            && saved.namespace_owners.iter().any(|owner| self.copy_of(owner).is_some())
    }

    /// The container that this agent has created in place of the one with this ID.
    pub fn copy_of(&self, id: &str) -> Option<&Container> {
        let mut copies = self.containers?.iter().filter(|copy| !copy.id.starts_with(id));
        copies.find(|copy| copy.is_known_as(id) && !copy.is_incomplete() && !copy.is_parked())
    }

    /// Whether a container may be restarted together with the owner of its namespaces.
    pub fn may_follow_owner(&self, container: &Container) -> bool {
        container.status == Status::Running
            && self.should_save(container)
            && container.has_current_definition(self.state)
    }

    /// Whether this agent has created a container that nothing needs, as from outdated records.
    pub fn is_leftover(&self, container: &Container) -> bool {
        let is_unused = if container.is_standby() {
            !container.runs()
        } else {
            container.status == Status::Created && !container.is_parked()
        };
        let is_complete = |record| has_completed(self.state, record, container.short_id());
        container.predecessors().next().is_some()
            && is_unused
            && !container.deployment(self.state).is_some_and(is_complete)
            && !self.should_save(container)
    }

    /// The ID under which a deployment lists the container as a standby or a server's replica.
    fn listed_id<'c>(&self, container: &'c Container) -> Option<&'c str> {
        let record = container.deployment(self.state)?;
        if record.replicas == 0 {
            return None;
        }
        let is_listed = |id: &str| {
            if container.is_standby() {
                record.lists_standby(self.node, id)
            } else {
                record.lists_replica(self.node, id)
            }
        };
        container.known_ids().find(|id| is_listed(id) && !has_completed(self.state, record, id))
    }

    /// `rollout` and plain Compose replace a replica without a record. The old one would then be a
    /// second writer of the same data.
    fn lacks_replica(&self, saved: &Container) -> bool {
        let record = saved.deployment(self.state);
        let placed = record.and_then(|record| record.nodes.get(&self.node)).copied().unwrap_or(0);
        let replicas = self.containers.into_iter().flatten().filter(|other| {
            other.service_name() == saved.service_name()
                && other.id != saved.id
                && !other.is_standby()
                && !other.is_incomplete()
        });
        replicas.count() < placed as usize
    }

    /// The current ID of each recreated container, by its recorded ID. An entry outlasts its
    /// container, so that a completed task stays completed.
    pub(crate) fn report(&self) -> BTreeMap<String, String> {
        let Some(own) = self.state.nodes.get(&self.node) else { return BTreeMap::new() };
        let reported = &own.reports.failover.recreated;
        let complete = self.containers.into_iter().flatten().filter(|copy| !copy.is_incomplete());
        let successors: BTreeMap<_, _> = complete
            .flat_map(|copy| copy.predecessors().map(move |id| (id, copy.short_id())))
            .collect();
        if reported.is_empty() && successors.is_empty() {
            return BTreeMap::new();
        }
        let recorded = self.state.recorded_deployments.values().flat_map(Deployment::container_ids);
        let recorded: BTreeSet<_> = recorded.filter(|(node, _)| *node == self.node).collect();
        let entries = recorded.into_iter().filter_map(|(_, id)| {
            let last = reported.get(id).map(String::as_str);
            let successor = last.and_then(|last| successors.get(last)).or(successors.get(id));
            Some((id.to_owned(), successor.copied().or(last)?.to_owned()))
        });
        entries.take(Reports::MAX_CONTAINERS).collect()
    }
}
