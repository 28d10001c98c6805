//! Observes, creates, starts, parks and removes the containers of a project on one host.

use std::io;
use std::path::Path;

use api::compose::SERVICE;
use api::error::{Failure, told};

use super::Host;
use super::inspect::{self, StoredImage};
use crate::model::{Container, Inventory, Service};

/// Defines `list PROJECT LABEL`, which prints the IDs of the containers that Compose counts.
const DEFINE_LIST: &str = r#"
list() {
    docker ps -aq --no-trunc -f "label=com.docker.compose.project=$1" -f "label=$2" \
        -f label=com.docker.compose.oneoff=False -f label=com.docker.compose.config-hash
}"#;

/// Inspects the containers of `list`. The script retries if one is removed meanwhile, because a
/// partial result could also mean that Docker has failed.
const INSPECT_ALL: &str = r#"
for attempt in 1 2 3 4 5; do
    ids=$(list "$@") || exit
    if [ -z "$ids" ]; then echo '[]'; exit; fi
    if json=$(docker container inspect $ids); then printf '%s' "$json"; exit; fi
done
exit 1"#;

/// Inspects those of the images that exist, and fails only if Docker does not respond.
const INSPECT_IMAGES: &str = r#"docker image inspect -- "$@" || docker version >/dev/null"#;

const LIST_RESOURCES: &str = r#"
if [ -d "$1" ]; then echo directory; fi
docker volume ls --format 'volume {{.Name}}' &&
docker network ls --format 'network {{.Driver}} {{.Name}}'"#;

/// Adds one container once the agent has created the given networks in Docker. `compose up` would
/// also start parked containers, and too low a scale would remove containers.
const CREATE: &str = r#"
compose=$1 project=$2 base=$3 service=$4 scale=$5; shift 5
attempts=240
until [ $# = 0 ] || error=$(docker network inspect -- "$@" 2>&1 >/dev/null); do
    if [ $((attempts -= 1)) = 0 ]; then echo "$error; see overlayd status there"; exit 1; fi
    sleep 0.25
done
mkdir -p -- "$base" 2>/dev/null
unset COMPOSE_REMOVE_ORPHANS
COMPOSE_IGNORE_ORPHANS=1 $compose -p "$project" --project-directory "$base" --env-file /dev/null \
    -f - create --no-recreate --no-build --scale "$service=$scale" -- "$service""#;

/// Gives the container `$1` the name `$2`, which Docker refuses if it already has that name.
const RENAME: &str = r#"
error=$(docker rename -- "$1" "$2" 2>&1) ||
    [ "$(docker container inspect -f '{{.Name}}' "$1")" = "/$2" ] || { echo "$error"; exit 1; }"#;
const SET_RESTART_POLICY: &str = r#"docker update --restart "$3" "$1" >/dev/null || exit"#;
const START: &str = r#"docker start "$1""#;
const STOP: &str = r#"docker stop "$1" >/dev/null || exit"#;
/// Runs `docker $2` on the container `$1`, and succeeds also if the container is gone.
const UNLESS_GONE: &str =
    r#"docker "$2" "$1" || { left=$(docker ps -aq -f "id=$1") && [ -z "$left" ]; }"#;

/// Removes the project's networks of other drivers. As with Compose, one that is in use stays.
const REMOVE_NETWORKS: &str = r#"
all=$(docker network ls -f "label=com.docker.compose.project=$1" --format '{{.ID}} {{.Driver}}') ||
    exit
echo "$all" | while read -r id driver; do
    case $driver in ''|overlayd) ;; *) docker network rm "$id" || true; esac
done"#;

impl Host {
    /// Reads what the host has. `directory` is the project directory where the command runs.
    pub(crate) async fn observe(&self, directory: &Path) -> Result<Inventory, Failure> {
        let directory = directory.to_string_lossy();
        let arguments = [&*directory];
        let (containers, resources) = tokio::join!(
            self.containers_with_images(),
            self.shell.query(&[LIST_RESOURCES], &arguments)
        );
        let mut inventory = Inventory {
            containers: containers?,
            hostname: self.facts.hostname.clone(),
            architecture: self.facts.architecture.clone(),
            default_base: self.state_path("data/project"),
            ..Inventory::default()
        };
        for line in resources.map_err(self.cannot("list volumes and networks"))?.lines() {
            match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
                ["directory"] => inventory.default_base = directory.to_string(),
                ["volume", name] => _ = inventory.volumes.insert(told(name)),
                ["network", driver, name] => {
                    _ = inventory.networks.insert(told(name), told(driver))
                }
                _ => {}
            }
        }
        Ok(inventory)
    }

    /// Returns the containers of a service, without their image identities.
    pub(crate) async fn containers(&self, service: &str) -> Result<Vec<Container>, Failure> {
        let found = self.list(&format!("{SERVICE}={service}")).await?;
        Ok(found.into_iter().map(|(container, _)| container).collect())
    }

    /// Returns the current state of a container, without its image identity.
    pub(crate) async fn inspect(&self, id: &str) -> Result<Container, Failure> {
        let output = self.shell.query(&[r#"exec docker container inspect "$1""#], &[id]).await;
        output
            .and_then(|output| inspect::containers(&output, &self.name))
            .and_then(|mut found| found.pop().ok_or_else(|| io::ErrorKind::NotFound.into()))
            .map(|(container, _)| container)
            .map_err(self.cannot(&format!("inspect container {id:.12}")))
    }

    /// Returns those of the named images that the host has.
    pub(crate) async fn images(&self, names: &[&str]) -> Result<Vec<StoredImage>, Failure> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let output = self.shell.query(&[INSPECT_IMAGES], names).await;
        output.and_then(|output| inspect::images(&output)).map_err(self.cannot("inspect images"))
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
        let label = format!("{SERVICE}={}", service.key);
        let before =
            self.shell.query(&[DEFINE_LIST, r#"list "$@""#], &[&self.project, &label]).await;
        let before = before.map_err(&cannot)?;
        let scale = (before.lines().count() + 1).to_string();
        let mut arguments = vec![self.compose.as_str(), &self.project, base, &service.key, &scale];
        arguments.extend(service.overlay_networks.iter().map(String::as_str));
        let result = self.change(&[CREATE], &arguments, file.as_bytes()).await;
        let after = self.containers(&service.key).await?;
        let new = after.into_iter().find(|container| !before.contains(&container.id));
        if let (Err(_), Some(incomplete)) = (&result, &new) {
            // The next run would start this container, although it may lack a network.
            let _ = self.change(&[UNLESS_GONE], &[&incomplete.id, "rm"], &[]).await;
        }
        result.and(new.ok_or_else(|| io::Error::other("Compose created none"))).map_err(cannot)
    }

    /// Starts a container, after giving it `name`.
    pub(crate) async fn start(
        &self,
        container: &Container,
        name: Option<&str>,
    ) -> Result<(), Failure> {
        let result = match name {
            Some(name) => self.change(&[RENAME, START], &[&container.id, name], &[]).await,
            None => self.change(&[START], &[&container.id], &[]).await,
        };
        result.map_err(self.cannot(&format!("start {}", name.unwrap_or(&container.name))))
    }

    /// Stops a container, keeps it from restarting with Docker, and frees its name.
    pub(crate) async fn park(&self, container: &Container) -> Result<(), Failure> {
        let (id, name) = (&container.id, inspect::parked_name(container));
        let result =
            self.change(&[SET_RESTART_POLICY, STOP, RENAME], &[id, &name, "no"], &[]).await;
        result.map_err(self.cannot(&format!("stop {}", container.name)))
    }

    /// Restores the name and the restart policy of a container, and does not start it.
    pub(crate) async fn unpark(&self, container: &Container) -> Result<(), Failure> {
        let Container { id, name, restart_policy: policy, .. } = container;
        let result = self.change(&[RENAME, SET_RESTART_POLICY], &[id, name, policy], &[]).await;
        result.map_err(self.cannot(&format!("restore {name}")))
    }

    /// Stops a container gracefully and removes it, if it exists. Its volumes stay.
    pub(crate) async fn remove(&self, container: &Container) -> Result<(), Failure> {
        let cannot = self.cannot(&format!("remove {}", container.name));
        let remove = || async {
            let _scaling = self.scaling.lock().await;
            self.change(&[UNLESS_GONE], &[&container.id, "rm"], &[]).await
        };
        // Most containers are parked by now, and Docker refuses to remove one that runs.
        if remove().await.is_ok() {
            return Ok(());
        }
        self.change(&[UNLESS_GONE], &[&container.id, "stop"], &[]).await.map_err(&cannot)?;
        remove().await.map_err(cannot)
    }

    /// Removes the unused networks that Compose created for the project on this host alone.
    pub(crate) async fn remove_engine_networks(&self) -> Result<(), Failure> {
        let result = self.change(&[REMOVE_NETWORKS], &[&self.project], &[]).await;
        result.map_err(self.cannot("remove the project's networks"))
    }

    /// Returns the project's containers that match a label filter, with the IDs of their images.
    pub(super) async fn list(&self, label: &str) -> Result<Vec<(Container, String)>, Failure> {
        let output = self.shell.query(&[DEFINE_LIST, INSPECT_ALL], &[&self.project, label]).await;
        let found = output.and_then(|output| inspect::containers(&output, &self.name));
        found.map_err(self.cannot("list containers"))
    }

    async fn containers_with_images(&self) -> Result<Vec<Container>, Failure> {
        let found = self.list(SERVICE).await?;
        let ids: Vec<_> = found.iter().map(|(_, image)| image.as_str()).collect();
        let images = self.images(&ids).await?;
        let containers = found.into_iter().map(|(container, id)| {
            let image = images.iter().find(|image| image.id == id);
            let image_identity = image.map(|image| image.identity.clone()).unwrap_or_default();
            Container { image_identity, ..container }
        });
        Ok(containers.collect())
    }
}
