//! Deletes the endpoints that Docker has kept for a stopped container, as it can on a full disk.
//!
//! Each later start of that container fails, because an endpoint already has its name. Docker deletes
//! an endpoint by name only while no container has that name, so the container is briefly renamed.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ContainerInspectResponse, NetworkDisconnectRequest};
use bollard::query_parameters::RenameContainerOptions;
use failover::Container;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::turn::Turn;
use crate::cluster::joined::Joined;
use crate::state::Agent;

/// Finishes interrupted repairs, for the life of a membership. Docker or a user may have started the
/// container since, under its temporary name.
pub(super) async fn restore_names(
    agent: &Agent,
    joined: &Joined,
    mut listings: watch::Receiver<Option<Vec<Container>>>,
) -> anyhow::Result<()> {
    loop {
        let mut renamed = listings.borrow_and_update().clone().unwrap_or_default();
        renamed.retain(|container| Container::name_before_repair(&container.name).is_some());
        let docker = agent.docker.client.borrow().clone();
        if let Some(docker) = docker {
            for container in &renamed {
                repair(joined, &docker, container).await;
            }
        }
        tokio::select! {
            // cancel-safe: a watch and a timer
            changed = listings.changed() => changed?,
            () = sleep(RETRY), if !renamed.is_empty() => {}
        }
    }
}

/// Deletes the endpoints that made the container's last start fail, and gives it its own name back.
/// A failure is only logged, because a start may succeed anyway.
pub(super) async fn repair(joined: &Joined, docker: &Docker, container: &Container) {
    if let Err(error) = try_repair(joined, docker, container).await {
        let error = format!("{error:#}");
        warn!(container = container.name, error, "cannot delete stale Docker endpoints");
    }
}

async fn try_repair(joined: &Joined, docker: &Docker, container: &Container) -> anyhow::Result<()> {
    let id = &container.id;
    if name_to_repair(&docker.inspect_container(id, None).await?).is_none() {
        return Ok(());
    }
    let _queue = REPAIRS.lock().await;
    // A deployment renames containers too, and may have done so since the inspection.
    let _turn = Turn::lock(joined, container)?;
    let details = docker.inspect_container(id, None).await?;
    let Some(name) = name_to_repair(&details) else { return Ok(()) };

    if name == current_name(&details) {
        rename(docker, id, &Container::repair_name(name)).await?;
    } else if let Ok(Some(other)) = look_up(docker, name).await
        && current_name(&other) == name
    {
        return rename(docker, id, &format!("{name}-{}", container.short_id())).await;
    }
    let deleted = delete_endpoints(docker, name, &details).await;
    rename(docker, id, name).await?;
    deleted
}

/// The container's own name, if an endpoint blocks its start or it still has its temporary name.
fn name_to_repair(details: &ContainerInspectResponse) -> Option<&str> {
    let current = current_name(details);
    let stopped = details.state.as_ref().filter(|state| state.running != Some(true));
    let error = stopped.and_then(|state| state.error.as_deref()).unwrap_or_default();
    let is_blocked = error.contains(&format!("endpoint with name {current} already exists"));
    Container::name_before_repair(current).or(is_blocked.then_some(current))
}

fn current_name(details: &ContainerInspectResponse) -> &str {
    details.name.as_deref().unwrap_or_default().trim_start_matches('/')
}

async fn delete_endpoints(
    docker: &Docker,
    name: &str,
    details: &ContainerInspectResponse,
) -> anyhow::Result<()> {
    // Docker would disconnect a container whose ID begins with a name such as `db`.
    ensure!(
        look_up(docker, name).await?.is_none(),
        "Docker takes {name} for the start of a container's ID; restart Docker to delete them"
    );
    let networks = details.network_settings.iter().flat_map(|settings| &settings.networks);
    for network in networks.flat_map(|networks| networks.keys()) {
        let request = NetworkDisconnectRequest { container: name.to_owned(), force: Some(true) };
        // A network may have no such endpoint. One that remains makes the next start fail.
        match docker.disconnect_network(network, request).await {
            Ok(()) => info!(container = name, network, "deleted a stale Docker endpoint"),
            Err(error) => debug!(container = name, network, %error, "deleted no Docker endpoint"),
        }
    }
    Ok(())
}

/// The container that has this name, or else one whose ID begins with it.
async fn look_up(docker: &Docker, name: &str) -> Result<Option<ContainerInspectResponse>, Error> {
    match docker.inspect_container(name, None).await {
        Ok(details) => Ok(Some(details)),
        Err(Error::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn rename(docker: &Docker, id: &str, name: &str) -> anyhow::Result<()> {
    let options = RenameContainerOptions { name: name.to_owned() };
    docker
        .rename_container(id, options)
        .await
        .with_context(|| format!("cannot rename it to {name}"))
}

/// Replicas that crashed together would otherwise compete for their project's lock.
static REPAIRS: Mutex<()> = Mutex::const_new(());
const RETRY: Duration = Duration::from_secs(10);
