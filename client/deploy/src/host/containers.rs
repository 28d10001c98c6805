//! Observes, creates, starts and removes the containers of a project on one host.

use std::io;
use std::path::Path;

use api::error::{Failure, escape_untrusted};
use serde::Deserialize;

use super::docker_error::DockerError;
use super::inspect;
use super::operation::HostOperation;
use super::script::{Words, strings};
use super::shell::Shell;
use super::stored_image::StoredImage;
use super::swarm::TASK_RECORD;
use super::{Host, parking};
use crate::model::{Container, Inventory, Service, State};

/// The base of relative mounts on a host that lacks the project directory, in the project's state.
pub(crate) const DEFAULT_BASE: &str = "data/project";

/// How often a container is created if a prune removes it, or the listing of it is tried.
const CREATE_ATTEMPTS: usize = 3;

/// A line of [`HostOperation::ListResources`].
#[derive(Deserialize)]
enum Resource {
    Directory,
    SwarmTasks,
    Volume { name: String },
    Network { name: String, driver: String },
}

impl Host {
    /// Reads what the host has. `directory` is the project directory, or empty if no host has it.
    pub(crate) async fn observe(&self, directory: &Path) -> Result<Inventory, Failure> {
        let directory = directory.to_string_lossy();
        let list = HostOperation::ListResources {
            directory: directory.to_string(),
            swarm_record: self.swarm_file(TASK_RECORD),
        };
        let (containers, resources) =
            tokio::join!(self.containers_with_images(), self.shell.query(&list));
        let (standbys, containers) = containers?.into_iter().partition(Container::is_standby);
        let mut inventory = Inventory {
            containers,
            standbys,
            hostname: self.facts.hostname.clone(),
            architecture: self.machine().to_owned(),
            default_base: self.default_base(),
            ..Inventory::default()
        };
        for line in resources.map_err(self.cannot("list volumes and networks"))?.lines() {
            match serde_json::from_str(line) {
                Ok(Resource::Directory) => inventory.default_base = directory.to_string(),
                Ok(Resource::SwarmTasks) => inventory.has_swarm_tasks = true,
                Ok(Resource::Volume { name }) => {
                    _ = inventory.volumes.insert(escape_untrusted(&name))
                }
                Ok(Resource::Network { name, driver }) => {
                    inventory.networks.insert(escape_untrusted(&name), escape_untrusted(&driver));
                }
                Err(_) => {}
            }
        }
        Ok(inventory)
    }

    /// Returns the existing containers of a service, without their image identities.
    pub(crate) async fn containers(&self, service: &str) -> Result<Vec<Container>, Failure> {
        self.existing(Some(service)).await
    }

    /// Returns the existing containers of the project, without their image identities.
    pub(crate) async fn all_containers(&self) -> Result<Vec<Container>, Failure> {
        self.existing(None).await
    }

    /// Returns the current state of a container, without its image identity.
    pub(crate) async fn inspect(&self, id: &str) -> Result<Container, Failure> {
        let output = self.shell.query(&HostOperation::InspectContainer { id: id.to_owned() }).await;
        output
            .and_then(|output| inspect::containers(&output, &self.name))
            .and_then(|mut found| found.pop().ok_or_else(|| io::ErrorKind::NotFound.into()))
            .map_err(self.cannot(&format!("inspect container {id:.12}")))
    }

    /// Returns those of the named images that the host has.
    pub(crate) async fn images(&self, names: &[&str]) -> Result<Vec<StoredImage>, Failure> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        inspect_images(&self.shell, names).await.map_err(self.cannot("inspect images"))
    }

    /// Creates one more container of a service from a Compose file, and does not start it.
    pub(crate) async fn create(
        &self,
        service: &Service,
        file: &str,
        base: &str,
    ) -> Result<Container, Failure> {
        let cannot = self.cannot(&format!("create a container of {}", service.key));
        let _scaling = self.scaling.lock().await;
        let list = HostOperation::ListContainerIds {
            project: self.project.clone(),
            service: service.key.clone(),
        };
        let mut known = strings(self.shell.query(&list).await.map_err(&cannot)?.lines());
        let create = HostOperation::Create {
            compose: self.compose_for(service),
            project: self.project.clone(),
            base: base.to_owned(),
            service: service.key.clone(),
            known: Words(known.clone()),
            networks: strings(&service.overlay_networks),
        };
        let mut failure = cannot(io::Error::other("each one was removed at once, as by a prune"));
        for _ in 0..CREATE_ATTEMPTS {
            if let Err(error) = self.change(&create, file.as_bytes()).await {
                let was_pruned = DockerError::ContainerGone.matches(&error);
                failure = cannot(error);
                if was_pruned {
                    continue;
                }
                break;
            }
            let mut new = match self.containers(&service.key).await {
                Ok(all) => all,
                Err(unlisted) => {
                    failure = unlisted;
                    continue;
                }
            };
            new.retain(|container| !known.contains(&container.id));
            let Some(created) = new.pop() else { continue };
            // Compose also replaces a container that was pruned after it had been counted.
            if !new.is_empty() {
                known.push(created.id.clone());
                self.discard(&service.key, known).await;
            }
            return Ok(created);
        }
        self.discard(&service.key, known).await;
        Err(failure)
    }

    /// The command that runs Compose without the variables that a service unsets.
    pub(super) fn compose_for(&self, service: &Service) -> String {
        let unset = service.unset_variables.iter().map(|name| format!("-u {name} "));
        format!("env {}{}", String::from_iter(unset), self.compose.command)
    }

    /// Starts a container, after giving it `name`.
    pub(crate) async fn start(
        &self,
        container: &Container,
        name: Option<&str>,
    ) -> Result<(), Failure> {
        let may_be_job = !matches!(&*container.restart_policy, "always" | "unless-stopped");
        let start = HostOperation::Start {
            id: container.id.clone(),
            name: name.map_or_else(|| container.replica(), str::to_owned),
            rename: name.is_some(),
            once: container.state == State::Created && may_be_job,
        };
        let result = self.change(&start, &[]).await;
        result.map_err(self.cannot(&format!("start {}", container.replica())))
    }

    /// Stops a container gracefully and removes it, with all that was kept to restore it. Its
    /// volumes stay, except for the `disposable` ones and a standby's anonymous ones.
    pub(crate) async fn remove(
        &self,
        container: &Container,
        disposable: &[&str],
    ) -> Result<(), Failure> {
        let cannot = self.cannot(&format!("remove {}", container.replica()));
        let removal = HostOperation::Remove {
            id: container.id.clone(),
            name: container.replica(),
            directory: self.snapshot_directory(),
            image: container.snapshot.image.clone(),
            tag: parking::image_tag(container),
            with_anonymous_volumes: container.is_standby(),
            volumes: strings(disposable),
        };
        let remove = || async {
            let _scaling = self.scaling.lock().await;
            self.change(&removal, &[]).await
        };
        // Most containers are parked by now, and Docker refuses to remove one that runs.
        if remove().await.is_ok() {
            return Ok(());
        }
        self.stop(container).await?;
        remove().await.map_err(cannot)
    }

    /// Stops a container gracefully.
    pub(crate) async fn stop(&self, container: &Container) -> Result<(), Failure> {
        let stop = HostOperation::Stop { id: container.id.clone(), name: container.replica() };
        let result = self.change_slowly(inspect::grace_period(container), &stop, &[]).await;
        result.map_err(self.cannot(&format!("stop {}", container.replica())))
    }

    /// Removes the unused networks that Compose created for the project on this host alone.
    pub(crate) async fn remove_engine_networks(&self) -> Result<(), Failure> {
        let remove = HostOperation::RemoveNetworks { project: self.project.clone() };
        let result = self.change(&remove, &[]).await;
        result.map_err(self.cannot("remove the project's networks"))
    }

    /// Returns the project's containers, including the parked ones that exist only as snapshots.
    pub(super) async fn list(&self) -> Result<Vec<Container>, Failure> {
        let (existing, saved) = tokio::join!(self.all_containers(), self.saved());
        Ok(parking::merge(existing?, saved?))
    }

    async fn existing(&self, service: Option<&str>) -> Result<Vec<Container>, Failure> {
        let inspect = HostOperation::InspectContainers {
            project: self.project.clone(),
            service: service.map(str::to_owned),
        };
        let output = self.shell.query(&inspect).await;
        let found = output.and_then(|output| inspect::containers(&output, &self.name));
        found.map_err(self.cannot("list containers"))
    }

    /// Removes what a creation has added to the `known` containers. If this fails, the next run
    /// finds the stopped containers.
    async fn discard(&self, service: &str, known: Vec<String>) {
        let discard = HostOperation::Discard {
            project: self.project.clone(),
            service: service.to_owned(),
            known: Words(known),
        };
        let _ = self.change(&discard, &[]).await;
    }

    async fn containers_with_images(&self) -> Result<Vec<Container>, Failure> {
        let found = self.list().await?;
        let ids: Vec<_> = found.iter().map(|container| container.snapshot.image.as_str()).collect();
        let images = self.images(&ids).await?;
        let containers = found.into_iter().map(|mut container| {
            if let Some(image) = images.iter().find(|image| image.id == container.snapshot.image) {
                container.image_identity.clone_from(&image.identity);
                container.image_digests.clone_from(&image.digests);
            }
            container
        });
        Ok(containers.collect())
    }
}

/// Returns those of the named images that the Docker daemon of a shell has.
pub(crate) async fn inspect_images(shell: &Shell, names: &[&str]) -> io::Result<Vec<StoredImage>> {
    let inspect = HostOperation::InspectImages { references: strings(names) };
    StoredImage::parse_all(&shell.query(&inspect).await?)
}
