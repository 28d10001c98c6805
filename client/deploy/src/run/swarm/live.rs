//! Reads a live Swarm through the hosts that are in both clusters.

use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, escape_untrusted};
use data_encoding::BASE64;

use crate::host::Host;
use crate::model::SwarmTask;
use crate::output::all;
use crate::release::objects::ObjectKind;
use crate::run::fleet::Fleet;
use crate::run::swarm_objects::{
    NodeState, ScheduledTask, ServiceSpec, SwarmNetwork, SwarmNode, SwarmObject, SwarmService,
    TaskState,
};

/// How many tasks are tried for the value of a secret.
const MAX_SECRET_SOURCES: usize = 3;

/// The state of a Swarm.
#[derive(Default)]
pub(super) struct Swarm {
    pub(super) nodes: Vec<SwarmNode>,
    /// overlayd's names of the connected hosts, by Swarm's node ID.
    pub(super) hosts: BTreeMap<String, String>,
    pub(super) services: Vec<ServiceSpec>,
    pub(super) networks: Vec<SwarmNetwork>,
    pub(super) objects: Vec<(ObjectKind, SwarmObject)>,
    /// The tasks on the connected hosts, including the replaced ones.
    pub(super) tasks: Vec<SwarmTask>,
    /// The services that are jobs, or whose tasks have completed.
    pub(super) jobs: BTreeSet<String>,
}

impl Swarm {
    /// Returns `None` if no connected host is in a Swarm.
    pub(super) async fn read(fleet: &Fleet) -> Result<Option<Self>, Failure> {
        let connected = fleet.local_first();
        let memberships = all(connected.iter().map(|host| host.swarm_membership())).await?;
        let mut members = Vec::from_iter(connected.into_iter().zip(memberships));
        members.retain(|(_, membership)| !membership.node_id.is_empty());
        if members.is_empty() {
            return Ok(None);
        }
        let mut hosts = BTreeMap::new();
        for (Host { name, .. }, membership) in &members {
            if let Some(other) = hosts.insert(membership.node_id.clone(), name.clone()) {
                return Err(Failure::new(format!("{other} and {name} report the same Swarm node"))
                    .hint("run `docker swarm leave` on the one that is a clone"));
            }
        }
        // Labels decide where secrets go, so a worker must not supply them.
        let manager = members.iter().find(|(host, member)| host.is_manager && member.is_manager);
        let &(manager, _) = manager.ok_or_else(|| {
            Failure::new("no reachable host is a manager of both the Swarm and this cluster")
                .hint("promote one with `docker node promote` or `overlayd node promote`")
        })?;
        let mut nodes: Vec<SwarmNode> = manager.inspect_swarm("node").await?;
        nodes.sort_by_key(|node| hosts.get(&node.id));
        let services: Vec<SwarmService> = manager.inspect_swarm("service").await?;
        let networks = manager.inspect_swarm("network").await?;
        let mut objects = Vec::new();
        for kind in [ObjectKind::Secret, ObjectKind::Config] {
            let found = manager.inspect_swarm(&kind.to_string()).await?;
            objects.extend(found.into_iter().map(|object| (kind, object)));
        }
        members.retain(|(_, member)| nodes.iter().any(|node| node.id == member.node_id));
        members.sort_by_key(|(host, _)| !host.is_manager);
        let found = all(members.iter().map(|(host, _)| host.swarm_tasks())).await?.concat();
        let scheduled = manager.inspect_swarm("task").await?;
        let mut swarm = Self { nodes, hosts, networks, objects, ..Self::default() };
        for service in services {
            swarm.add_service(service, &scheduled, &found);
        }
        Ok(Some(swarm))
    }

    /// Any container can have a task's labels, so those `found` count only if they were `scheduled`.
    fn add_service(
        &mut self,
        service: SwarmService,
        scheduled: &[ScheduledTask],
        found: &[SwarmTask],
    ) {
        let SwarmService { id, spec } = service;
        let own = Vec::from_iter(scheduled.iter().filter(|task| task.service_id == id));
        for task in found.iter().filter(|task| task.service == spec.name) {
            let on_node = own.iter().filter(|own| self.hosts.get(&own.node_id) == Some(&task.node));
            let mut containers = on_node.map(|own| &own.status.container_status.id);
            if containers.any(|id| id.is_empty() || *id == task.container) {
                self.tasks.push(task.clone());
            }
        }
        let has_state = |state| own.iter().any(|task| task.status.state == state);
        if spec.is_job() || has_state(TaskState::Complete) && !has_state(TaskState::Running) {
            self.jobs.insert(spec.name.clone());
        }
        self.services.push(spec);
    }

    /// An error for each node whose tasks are unknown.
    pub(super) fn unseen_nodes(&self) -> Vec<Failure> {
        let failures = self.nodes.iter().filter_map(|node| {
            let address = escape_untrusted(&node.status.addr);
            let name = format!("{} ({address})", escape_untrusted(&node.description.hostname));
            let failure = if node.status.state == NodeState::Down {
                Failure::new(format!("Swarm node {name} is down")).hint(format!(
                    "bring it back; or power it off, and run `docker node rm {}`",
                    escape_untrusted(&node.id)
                ))
            } else if !self.hosts.contains_key(&node.id) {
                Failure::new(format!("Swarm node {name} is not a reachable node of this cluster"))
                    .hint(format!(
                        "check `overlayd node ls`; if it is missing, run `overlayd node add \
                         USER@{address}`, and then `overlayd swarm import`"
                    ))
            } else {
                return None;
            };
            Some(failure.because_of("it may run tasks, and have the newest data"))
        });
        failures.collect()
    }

    /// The value of a secret or a config, or the reason why it cannot be read.
    pub(super) async fn value(
        &self,
        fleet: &Fleet,
        kind: ObjectKind,
        object: &SwarmObject,
    ) -> Result<Vec<u8>, String> {
        if object.spec.driver.is_some() || object.spec.templating.is_some() {
            return Err("a driver or a template gives each task its own value".into());
        }
        if kind == ObjectKind::Config {
            return BASE64.decode(object.spec.data.as_bytes()).map_err(|error| error.to_string());
        }
        let mounts_it = |task: &&SwarmTask| {
            task.is_running && self.users(kind, object).any(|user| user.name == task.service)
        };
        let mut reason = "no running task mounts it".to_owned();
        for task in self.tasks.iter().filter(mounts_it).take(MAX_SECRET_SOURCES) {
            let host = fleet.host(&task.node).map_err(|failure| failure.message)?;
            match host.swarm_secret(task, &object.id).await {
                Ok(value) => return Ok(value),
                Err(error) => reason = format!("{}: {error}", task.node),
            }
        }
        Err(reason)
    }

    /// The services that mount a secret or a config.
    pub(super) fn users(
        &self,
        kind: ObjectKind,
        object: &SwarmObject,
    ) -> impl Iterator<Item = &ServiceSpec> {
        self.services.iter().filter(move |service| service.target(kind, object).is_some())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_node_must_be_ready_and_in_both_clusters() -> serde_json::Result<()> {
        let nodes = [("a", "ready"), ("b", "disconnected"), ("c", "ready")].map(|(id, state)| {
            json!({"ID": id, "Description": {"Hostname": id}, "Status": {"State": state, "Addr": "ip"}})
        });
        let hosts = ["a", "b"].map(|id| (id.to_owned(), id.to_owned())).into();
        let swarm = Swarm { nodes: from_value(json!(nodes))?, hosts, ..Swarm::default() };
        let messages = Vec::from_iter(swarm.unseen_nodes().into_iter().map(|error| error.message));
        let missing = "Swarm node c (ip) is not a reachable node of this cluster";
        assert_eq!(messages, ["Swarm node b (ip) is down", missing]);
        Ok(())
    }
}
