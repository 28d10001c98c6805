//! Derives which of this host's listed tasks have completed. The last report stands in for the
//! events that an earlier agent saw, and for containers that were pruned.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::{ClusterState, JobTask, NodeId, Reports, TaskState};
use requests::containers::is_short_id;
use requests::jobs::task_state;

use crate::container::{Container, Status};
use crate::inputs::Inputs;
use crate::timer::Timer;

/// The tasks of one host, by short container ID.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    states: BTreeMap<String, TaskState>,
    /// Each runs while its container has exited without an event.
    unexplained: BTreeMap<String, Timer>,
}

impl Tasks {
    pub(crate) fn step(&mut self, node: NodeId, inputs: &Inputs<'_>, now: Duration) {
        let mut before = std::mem::take(self);
        let containers = inputs.containers.unwrap_or_default();
        for (id, task) in listed(inputs.state).filter(|(_, task)| task.node == Some(node)) {
            let container = containers.iter().find(|container| container.short_id() == id);
            let mut state = match inputs.exits.state(id) {
                Some(TaskState::Completed) => TaskState::Completed,
                _ if container.is_some_and(Container::runs) => TaskState::Pending,
                Some(logged) => logged,
                None => task_state(inputs.state, id, task),
            };
            let has_exited = container.is_some_and(|container| container.status == Status::Stopped);
            if state == TaskState::Pending && has_exited && inputs.exits.is_gapless {
                let mut timer = before.unexplained.remove(id).unwrap_or_default();
                timer.observe(true, now);
                if timer.has_reached(EVENT_DELAY, now) {
                    state = TaskState::Stopped;
                }
                self.unexplained.insert(id.clone(), timer);
            }
            self.states.insert(id.clone(), state);
        }
    }

    pub(crate) fn has_completed(&self, container: &Container) -> bool {
        self.states.get(container.short_id()) == Some(&TaskState::Completed)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.unexplained.keys().any(|id| self.states[id] == TaskState::Pending)
    }

    /// The states that differ from the records.
    pub(crate) fn report(&self, state: &ClusterState) -> BTreeMap<String, TaskState> {
        let changed = listed(state).filter_map(|(id, task)| {
            let current = self.states.get(id).filter(|current| **current != task.state)?;
            Some((id.clone(), *current))
        });
        changed.take(Reports::MAX_ENTRIES).collect()
    }
}

/// What a manager repeats of the other nodes' reports. A node's own report is deleted with the
/// node, and only a deployer, which holds the project's lock, may write a deployment.
pub(crate) fn peer_report(
    node: NodeId,
    state: &ClusterState,
) -> BTreeMap<(NodeId, String), TaskState> {
    if !state.is_manager(node) {
        return BTreeMap::new();
    }
    let changed = listed(state).filter_map(|(id, task)| {
        let peer = task.node.filter(|peer| *peer != node)?;
        let current = task_state(state, id, task);
        let differs = (current == TaskState::Completed) != (task.state == TaskState::Completed);
        // The record's own ID of a recreated container applies again once its node is removed.
        let member = state.nodes.get(&peer).into_iter();
        let recreated = member.flat_map(|member| &member.reports.failover.recreated);
        let recorded = recreated.filter(move |(_, new)| *new == id).map(|(old, _)| old);
        let ids = recorded.filter(|old| is_short_id(old)).take(1).chain([id]);
        differs.then(|| ids.map(move |id| ((peer, id.clone()), current)))
    });
    changed.flatten().take(Reports::MAX_ENTRIES).collect()
}

fn listed(state: &ClusterState) -> impl Iterator<Item = (&String, &JobTask)> {
    let versions = state.deployments.values().flat_map(|deployment| &deployment.job_versions);
    let tasks = versions.flat_map(|version| &version.tasks);
    tasks.filter(|(id, _)| is_short_id(id))
}

/// How long an exit's event may lag behind Docker's listing.
const EVENT_DELAY: Duration = Duration::from_secs(2);
