//! Deletes the endpoints that Docker has kept for a stopped or removed container.
//!
//! Such an endpoint blocks the removal of its network, and the start of any container with its name.
//! Docker deletes an endpoint by name only while no container has that name, so a deployed container
//! is briefly renamed. Other containers keep their names, because the agent cannot lock them against
//! concurrent commands.

use anyhow::{Context as _, bail, ensure};
use api::compose::PROJECT;
use bollard::models::{ContainerInspectResponse, NetworkDisconnectRequest, NetworkInspect};
use bollard::query_parameters::{ListContainersOptions, RenameContainerOptions};
use failover::Container;
use keeper::docker::{self as protocol, DRIVER};
use requests::containers::short_id;
use tracing::info;

use super::{Repairs, is_deployed, is_running, label, unless_missing};
use crate::docker_engine::Suspect;
use crate::docker_plugin::endpoints::{own_id, remove_endpoint};
use crate::storage::project_lock::ProjectLock;

impl Repairs {
    /// Lists the endpoints without a sandbox. A network whose scope is not local is skipped, because
    /// they can be on other hosts.
    pub(super) async fn list_detached_endpoints(
        &self,
        network_id: &str,
    ) -> anyhow::Result<Vec<Suspect>> {
        let network = self.inspect_network(network_id).await?;
        let network = network.filter(|network| network.scope.as_deref() == Some("local"));
        let listed = network.and_then(|network| network.containers).into_iter().flatten();
        let detached = listed.filter_map(|(key, endpoint)| {
            let id = key.strip_prefix(DETACHED)?.to_owned();
            Some(Suspect::Endpoint { network: network_id.to_owned(), id, name: endpoint.name? })
        });
        Ok(detached.collect())
    }

    pub(super) async fn delete_if_stale(
        &self,
        network_id: &str,
        endpoint_id: &str,
        name: &str,
    ) -> anyhow::Result<()> {
        // This waits for a start or stop, so an endpoint that is still detached afterwards is stale.
        let owner = self.container_named(name).await?;
        let Some(network) = self.inspect_network(network_id).await? else { return Ok(()) };
        let key = format!("{DETACHED}{endpoint_id}");
        let endpoint = network.containers.as_ref().and_then(|listed| listed.get(&key));
        if endpoint.is_none_or(|endpoint| endpoint.name.as_deref() != Some(name)) {
            return Ok(());
        }
        let is_overlayd = network.driver.as_deref() == Some(DRIVER);
        let has_project = network.labels.iter().any(|labels| labels.contains_key(PROJECT));
        if !is_overlayd && !has_project && !owner.as_ref().is_some_and(is_deployed) {
            return Ok(());
        }
        // Docker may be about to restart it, and emits no event when that fails.
        ensure!(
            !owner.as_ref().is_some_and(is_running),
            "a running container has its name; it is deleted once that has stopped"
        );
        if is_overlayd {
            self.remove_from_cluster(endpoint_id).await?;
        }
        ensure!(
            !self.is_id_prefix(name).await?,
            "Docker would take its name for the start of a container's ID; restart Docker"
        );
        let _names = self.names.lock().await;
        match owner {
            None => self.delete(network_id, name).await,
            Some(owner) if is_deployed(&owner) => self.delete_for(&owner, network_id).await,
            Some(_) => bail!("a container has its name; rename or remove that container"),
        }
    }

    /// The cluster need not wait until Docker can write again.
    async fn remove_from_cluster(&self, endpoint_id: &str) -> anyhow::Result<()> {
        let Some(id) = protocol::endpoint(endpoint_id) else { return Ok(()) };
        let id = own_id(&self.agent, self.joined.id, id);
        let agent = self.agent.clone();
        // Removals are batched, so the end of Docker's connection must not cancel this one.
        Ok(tokio::spawn(async move { remove_endpoint(&agent, id).await }).await??)
    }

    /// Deletes the endpoint that has the name of a stopped container.
    async fn delete_for(
        &self,
        container: &ContainerInspectResponse,
        network_id: &str,
    ) -> anyhow::Result<()> {
        let _lock = self.lock_project(container).await?;
        let name = name(container);
        self.rename(container, &Container::repair_name(name)).await?;
        let deleted = self.delete(network_id, name).await;
        self.rename(container, name).await?;
        deleted
    }

    async fn delete(&self, network_id: &str, name: &str) -> anyhow::Result<()> {
        ensure!(self.look_up(name).await?.is_none(), "a new container has its name");
        let request = NetworkDisconnectRequest { container: name.to_owned(), force: Some(true) };
        self.docker.disconnect_network(network_id, request).await?;
        info!(container = name, network = network_id, "deleted a stale Docker endpoint");
        self.sync.send_replace(());
        Ok(())
    }

    /// Finishes an interrupted repair. Docker or a user may have started the container since.
    pub(super) async fn restore_name(
        &self,
        container: &ContainerInspectResponse,
    ) -> anyhow::Result<()> {
        let original = Container::name_before_repair(name(container));
        let Some(original) = original.filter(|_| is_deployed(container)) else { return Ok(()) };
        let _names = self.names.lock().await;
        let _lock = self.lock_project(container).await?;
        if self.container_named(original).await?.is_none() {
            return self.rename(container, original).await;
        }
        let id = id(container);
        self.rename(container, &format!("{original}-{}", short_id(id).unwrap_or(id))).await
    }

    /// A deployment renames containers too, and may have done so since the inspection.
    async fn lock_project(
        &self,
        container: &ContainerInspectResponse,
    ) -> anyhow::Result<ProjectLock> {
        let lock =
            ProjectLock::take(self.joined.id, label(container, PROJECT).unwrap_or_default())?;
        let current = self.container_named(name(container)).await?;
        ensure!(
            current.is_some_and(|current| current.id == container.id),
            "a command has renamed or removed its container"
        );
        Ok(lock)
    }

    async fn container_named(
        &self,
        wanted: &str,
    ) -> anyhow::Result<Option<ContainerInspectResponse>> {
        Ok(self.look_up(wanted).await?.filter(|container| name(container) == wanted))
    }

    /// A forced disconnect of `db` would apply to a container whose ID begins with `db`, so no rename
    /// can help.
    async fn is_id_prefix(&self, name: &str) -> anyhow::Result<bool> {
        let all = ListContainersOptions { all: true, ..ListContainersOptions::default() };
        let containers = self.docker.list_containers(Some(all)).await?;
        Ok(containers.iter().flat_map(|container| &container.id).any(|id| id.starts_with(name)))
    }

    async fn rename(&self, container: &ContainerInspectResponse, to: &str) -> anyhow::Result<()> {
        let options = RenameContainerOptions { name: to.to_owned() };
        let renamed = self.docker.rename_container(id(container), options).await;
        renamed.with_context(|| format!("cannot rename a container to {to}"))
    }

    async fn inspect_network(&self, id: &str) -> anyhow::Result<Option<NetworkInspect>> {
        Ok(unless_missing(self.docker.inspect_network(id, None).await)?)
    }
}

fn id(container: &ContainerInspectResponse) -> &str {
    container.id.as_deref().unwrap_or_default()
}

fn name(container: &ContainerInspectResponse) -> &str {
    container.name.as_deref().unwrap_or_default().trim_start_matches('/')
}

/// Docker lists an endpoint without a sandbox under this prefix and its ID.
const DETACHED: &str = "ep-";
