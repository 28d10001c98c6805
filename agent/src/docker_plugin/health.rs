//! Passes the health status of Docker's containers to the health task.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::EndpointId;
use keeper::process::{Process, ProcessExt as _};
use tokio::time::timeout;

use super::names::Container;
use crate::cluster::joined::Joined;
use crate::docker_engine::{ContainerInfo, Containers, DockerState};

/// Publishes the containers' health, and waits until it is written for new endpoints. An unnamed
/// endpoint is in no service, and must not enter one before its health is known.
pub(super) async fn publish_health(
    docker: &DockerState,
    joined: &Joined,
    containers: &[Container],
) {
    let of = |container: &Container| {
        let info = ContainerInfo {
            id: container.id.clone(),
            health: container.health,
            is_paused: container.is_paused,
            has_exited: false,
        };
        let endpoints = container.endpoints.keys().copied();
        endpoints.map(move |id| (id, info.clone())).collect::<Vec<_>>()
    };
    let current: Containers = containers.iter().flat_map(of).collect();
    crate::runtime::watches::publish(&docker.containers, Some(current.clone()));
    let mut states = joined.gossip.state();
    let written = states.wait_for(|state| {
        let is_new = |id: &EndpointId| {
            state.endpoints.get(id).is_some_and(|endpoint| endpoint.body.name.is_none())
        };
        let mut checked = current.iter().filter(|(_, info)| info.health.is_some());
        checked.all(|(id, _)| !is_new(id) || state.health.contains_key(id))
    });
    let _ = timeout(WRITTEN_WITHIN, written).await;
}

/// Marks the containers whose process has exited. While Docker is down, nothing else takes
/// their endpoints out of their services.
pub(super) fn mark_exited(docker: &DockerState, processes: &BTreeMap<String, Process>) {
    let mut containers = docker.containers.borrow().clone();
    for (_, container) in containers.iter_mut().flatten() {
        container.has_exited = processes.get(&container.id).is_some_and(|own| !own.is_alive());
    }
    crate::runtime::watches::publish(&docker.containers, containers);
}

/// How long the naming of new endpoints waits for their health records to be written.
const WRITTEN_WITHIN: Duration = Duration::from_secs(2);
