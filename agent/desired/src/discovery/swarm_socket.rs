//! The Swarm socket, which `stack deploy` mounts in place of Docker's. As on a Swarm manager, it
//! lists the services of all hosts, and the containers of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::{ClusterState, Endpoint, NodeId, Tag};
use keeper_types::discovery::swarm::{Service, Task};
use keeper_types::discovery::{Container, Network};
use types::swarm_api::{MOUNTED_SOCKET, SWARM_SOCKET};

use super::identity::derived_id;
use super::{caddy, swarm};
use crate::Unreachable;

/// Whether a container on `node` mounts the socket, or is about to. Other nodes are spared the work.
pub fn has_swarm_socket(state: &ClusterState, node: NodeId) -> bool {
    let mut readers = state.deployments.values().filter(|record| record.mounts_swarm_socket);
    let is_planned = readers.any(|record| {
        record.nodes.contains_key(&node) || record.container_ids().any(|(host, _)| host == node)
    });
    let is_reader = |endpoint: &Endpoint| {
        endpoint.body.label(MOUNTED_SOCKET).is_some_and(|socket| socket == SWARM_SOCKET)
    };
    // No record lists a one-off container, and an older client clears the record's flag.
    let mut networks = state.nodes.get(&node).into_iter().flat_map(|node| &node.participations);
    is_planned || networks.any(|id| state.endpoints.with(Tag::Node(*id, node)).any(is_reader))
}

/// What the socket shows on the node `local`.
pub(super) fn view(state: &ClusterState, unreachable: &Unreachable, local: NodeId) -> Network {
    let swarm = swarm::view(state, &without_unproven(unreachable), None);
    let local = local.to_string();
    let mut containers = BTreeMap::new();
    for service in swarm.services.values() {
        for task in service.tasks.iter().filter(|task| task.node == local) {
            // Records have only the start of a container's ID.
            let filler = derived_id(task.id.as_bytes());
            let id = format!("{}{}", task.container, &filler[task.container.len()..]);
            containers.insert(id, Arc::new(container(service, task)));
        }
    }
    let id = derived_id(state.id.as_bytes());
    Network { id, containers, swarm: Arc::new(swarm), ..Network::default() }
}

/// Ignores the tunnels that await their first reply, as when this host joins a network. The tasks
/// behind them would otherwise lose their routes on all other networks too.
fn without_unproven(unreachable: &Unreachable) -> Unreachable {
    let mut remaining = unreachable.clone();
    for (peer, networks) in &mut remaining.networks {
        networks.retain(|network| !unreachable.unproven.contains(&(*peer, *network)));
    }
    remaining
}

fn container(service: &Service, task: &Task) -> Container {
    let mut labels = service.container_labels.clone();
    labels.insert("com.docker.swarm.service.name".into(), service.name.clone());
    let awaits_configuration = task.awaits_configuration && caddy::is_controlled_server(&labels);
    Container {
        name: service.task_name(task),
        running: task.is_running || awaits_configuration,
        labels,
        attachments: task.attachments.clone(),
        ..Container::default()
    }
}
