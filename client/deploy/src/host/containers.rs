//! Observes, creates, starts and removes the containers of a project on one host.
//!
//! A script that changes something may run twice, or fail after it took effect. Each one therefore
//! succeeds if its work is already done.

use std::io;
use std::path::Path;

use api::compose::SERVICE;
use api::error::{Failure, told};

use super::inspect::{self, StoredImage};
use super::shell::Shell;
use super::{Host, parking};
use crate::model::{Container, Inventory, Service, State};

/// Defines `list PROJECT LABEL [STATE [FORMAT]]`, which prints the containers that Compose counts.
/// The default format is the ID.
pub(crate) const DEFINE_LIST: &str = r#"
list() {
    format=$4; [ -n "$format" ] || format='{{.ID}}'
    docker ps -a --no-trunc -f "label=com.docker.compose.project=$1" -f "label=$2" \
        -f label=com.docker.compose.oneoff=False -f label=com.docker.compose.config-hash \
        ${3:+-f "status=$3"} --format "$format"
}"#;

/// Defines `state ID`, which prints Docker's state of a container, or nothing if it is gone.
pub(crate) const DEFINE_STATE: &str =
    r#"state() { docker ps -a -f "id=$1" --format '{{.State}}'; }"#;

/// Defines `set_name ID NAME`. Docker refuses to give a container the name that it has.
pub(crate) const DEFINE_SET_NAME: &str = r#"
set_name() {
    error=$(docker rename -- "$1" "$2" 2>&1) ||
        [ "$(docker container inspect -f '{{.Name}}' "$1" 2>&1)" = "/$2" ] ||
        { echo "$error"; return 1; }
}"#;

/// Defines `await_networks NAME...`, which gives the agent a minute to create networks in Docker.
pub(crate) const DEFINE_AWAIT_NETWORKS: &str = r#"
await_networks() {
    attempts=240
    until [ $# = 0 ] || error=$(docker network inspect -- "$@" 2>&1 >/dev/null); do
        if [ $((attempts -= 1)) = 0 ]; then echo "$error; see overlayd status there"; return 1; fi
        sleep 0.25
    done
}"#;

pub(crate) const LIST_IDS: &str = r#"list "$@""#;

pub(crate) const INSPECT_ONE: &str = r#"exec docker container inspect "$1""#;

/// Inspects the containers of `list`. The script retries if one is removed meanwhile, because a
/// partial result could also mean that Docker has failed.
pub(crate) const INSPECT_ALL: &str = r#"
for attempt in 1 2 3 4 5; do
    ids=$(list "$@") || exit
    if [ -z "$ids" ]; then echo '[]'; exit; fi
    if json=$(docker container inspect $ids); then printf '%s' "$json"; exit; fi
done
exit 1"#;

/// Inspects those of the images that exist, and fails only if Docker does not respond.
pub(crate) const INSPECT_IMAGES: &str =
    r#"docker image inspect -- "$@" || docker version >/dev/null"#;

pub(crate) const LIST_RESOURCES: &str = r#"
if [ -d "$1" ]; then echo directory; fi
docker volume ls --format 'volume {{.Name}}' &&
docker network ls --format 'network {{.Driver}} {{.Name}}'"#;

/// Defines `discard PROJECT LABEL KNOWN`, which removes the containers that were never started and
/// whose IDs are not in `KNOWN`.
pub(crate) const DEFINE_DISCARD: &str = r#"
discard() {
    ids=$(list "$1" "$2" created) || return
    for id in $ids; do
        case $3 in *"$id"*) ;; *) docker rm "$id" || return; esac
    done
}"#;

pub(crate) const DISCARD: &str = r#"discard "$@""#;

/// Adds one container to the `known` ones, unless there is one already. The other arguments are the
/// networks to wait for.
///
/// `compose up` would also start parked containers, and too low a scale would remove containers.
/// Compose tries to start the service's paused and dead containers, and fails if there is one. What
/// a failed Compose leaves may lack a network, so it is removed.
pub(crate) const CREATE: &str = r#"
compose=$1 project=$2 base=$3 service=$4 known=$5; shift 5
label=com.docker.compose.service=$service
await_networks "$@" || exit
states=$(list "$project" "$label" '' '{{.ID}}:{{.State}}') || exit
paused= scale=1
for entry in $states; do
    id=${entry%:*}
    case $known in *"$id"*) ;; *) exit 0; esac
    case $entry in
        *:paused) paused="$paused $id" ;;
        *:dead) ! docker rm -f "$id" >/dev/null || continue
    esac
    scale=$((scale + 1))
done
mkdir -p -- "$base" 2>/dev/null
unset COMPOSE_REMOVE_ORPHANS
[ -z "$paused" ] || docker unpause $paused >/dev/null
COMPOSE_IGNORE_ORPHANS=1 $compose -p "$project" --project-directory "$base" --env-file /dev/null \
    -f - create --no-recreate --no-build --scale "$service=$scale" -- "$service"
status=$?
[ -z "$paused" ] || docker pause $paused >/dev/null
[ $status = 0 ] || discard "$project" "$label" "$known" >/dev/null
exit $status"#;

/// Starts the container `$1`, after naming it `$2` unless that is empty. With `$3` set to `once`, a
/// container that has run is not started again, because it may be a job.
pub(crate) const START: &str = r#"
[ -z "$2" ] || set_name "$1" "$2" || exit
if [ "$3" = once ]; then
    now=$(state "$1") || exit
    case $now in ''|created) ;; *) exit 0; esac
fi
docker start "$1""#;

/// Stops the container `$1`, unless it is gone or has exited.
pub(crate) const STOP: &str = r#"
docker stop "$1" && exit
now=$(state "$1") || exit
case $now in ''|exited|dead|removing) ;; *) exit 1; esac"#;

/// Removes the stopped container `$1` and its snapshot in the directory `$2`. Then it removes the
/// tag `$4` that parking gave the image `$3`, unless another snapshot or container needs it. `$5` says
/// whether its anonymous volumes go too.
pub(crate) const REMOVE: &str = r#"
attempts=120
until error=$(docker rm --volumes="$5" "$1" 2>&1); do
    now=$(state "$1") || exit
    [ -n "$now" ] || break
    if [ "$now" != removing ] || [ $((attempts -= 1)) = 0 ]; then echo "$error"; exit 1; fi
    sleep 0.25
done
[ ! -d "$2" ] || rm -f "$2/$1" "$2/$1.partial" || exit
[ -f "$2/.$4" ] && ! grep -qsF -e "$3" "$2"/* || exit 0
docker rmi --no-prune -- "$4" >/dev/null 2>&1 && rm -f "$2/.$4" || true"#;

/// The base of relative mounts on a host that lacks the project directory, in the project's state.
pub(crate) const DEFAULT_BASE: &str = "data/project";

/// How often a container is created if a prune removes it, or the listing of it is tried.
const CREATE_ATTEMPTS: usize = 3;

/// Removes the project's networks of other drivers. As with Compose, one that is in use stays.
pub(crate) const REMOVE_NETWORKS: &str = r#"
all=$(docker network ls -f "label=com.docker.compose.project=$1" --format '{{.ID}} {{.Driver}}') ||
    exit
echo "$all" | while read -r id driver; do
    case $driver in ''|overlayd) ;; *) docker network rm "$id" || true; esac
done"#;

impl Host {
    /// Reads what the host has. `directory` is the project directory, or empty if no host has it.
    pub(crate) async fn observe(&self, directory: &Path) -> Result<Inventory, Failure> {
        let directory = directory.to_string_lossy();
        let arguments = [&*directory];
        let (containers, resources) = tokio::join!(
            self.containers_with_images(),
            self.shell.query(&[LIST_RESOURCES], &arguments)
        );
        let (standbys, containers) = containers?.into_iter().partition(Container::is_standby);
        let mut inventory = Inventory {
            containers,
            standbys,
            hostname: self.facts.hostname.clone(),
            architecture: self.facts.architecture.clone(),
            default_base: self.state_path(DEFAULT_BASE),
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

    /// Returns the existing containers of a service, without their image identities.
    pub(crate) async fn containers(&self, service: &str) -> Result<Vec<Container>, Failure> {
        self.existing(&format!("{SERVICE}={service}")).await
    }

    /// Returns the existing containers of the project, without their image identities.
    pub(crate) async fn all_containers(&self) -> Result<Vec<Container>, Failure> {
        self.existing(SERVICE).await
    }

    /// Returns the current state of a container, without its image identity.
    pub(crate) async fn inspect(&self, id: &str) -> Result<Container, Failure> {
        let output = self.shell.query(&[INSPECT_ONE], &[id]).await;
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
        let label = format!("{SERVICE}={}", service.key);
        let known = self.shell.query(&[DEFINE_LIST, LIST_IDS], &[&self.project, &label]).await;
        let known = known.map_err(&cannot)?.replace('\n', " ");
        let unset = service.unset_variables.iter().map(|name| format!("-u {name} "));
        let compose = format!("env {}{}", String::from_iter(unset), self.compose);
        let mut arguments = vec![compose.as_str(), &self.project, base, &service.key, &known];
        arguments.extend(service.overlay_networks.iter().map(String::as_str));
        let script = [DEFINE_LIST, DEFINE_AWAIT_NETWORKS, DEFINE_DISCARD, CREATE];
        let mut failure = cannot(io::Error::other("each one was removed at once, as by a prune"));
        for _ in 0..CREATE_ATTEMPTS {
            if let Err(error) = self.change(&script, &arguments, file.as_bytes()).await {
                let was_pruned = is_about_removed_container(&error);
                failure = cannot(error);
                if was_pruned {
                    continue;
                }
                break;
            }
            let mut new = match self.existing(&label).await {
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
                self.discard(&label, &format!("{known} {}", created.id)).await;
            }
            return Ok(created);
        }
        self.discard(&label, &known).await;
        Err(failure)
    }

    /// Starts a container, after giving it `name`.
    pub(crate) async fn start(
        &self,
        container: &Container,
        name: Option<&str>,
    ) -> Result<(), Failure> {
        let may_be_job = !matches!(&*container.restart_policy, "always" | "unless-stopped");
        let times = if container.state == State::Created && may_be_job { "once" } else { "again" };
        let arguments = [&container.id, name.unwrap_or_default(), times];
        let result = self.change(&[DEFINE_STATE, DEFINE_SET_NAME, START], &arguments, &[]).await;
        result.map_err(self.cannot(&format!("start {}", name.unwrap_or(&container.name))))
    }

    /// Stops a container gracefully and removes it, with all that was kept to restore it. Its
    /// volumes stay, except a standby's anonymous ones, which are disposable.
    pub(crate) async fn remove(&self, container: &Container) -> Result<(), Failure> {
        let cannot = self.cannot(&format!("remove {}", container.name));
        let (directory, tag) = (self.snapshot_directory(), parking::image_tag(container));
        let volumes = container.is_standby().to_string();
        let arguments = [&container.id, &directory, inspect::image_id(container), &tag, &volumes];
        let remove = || async {
            let _scaling = self.scaling.lock().await;
            self.change(&[DEFINE_STATE, REMOVE], &arguments, &[]).await
        };
        // Most containers are parked by now, and Docker refuses to remove one that runs.
        if remove().await.is_ok() {
            return Ok(());
        }
        let grace = inspect::grace_period(container);
        let stopped = self.change_slowly(grace, &[DEFINE_STATE, STOP], &[&container.id], &[]).await;
        stopped.map_err(&cannot)?;
        remove().await.map_err(cannot)
    }

    /// Removes the unused networks that Compose created for the project on this host alone.
    pub(crate) async fn remove_engine_networks(&self) -> Result<(), Failure> {
        let result = self.change(&[REMOVE_NETWORKS], &[&self.project], &[]).await;
        result.map_err(self.cannot("remove the project's networks"))
    }

    /// Returns the project's containers that match a label filter, with the IDs of their images.
    /// The parked ones that exist only as snapshots are included.
    pub(super) async fn list(&self, label: &str) -> Result<Vec<(Container, String)>, Failure> {
        let (existing, saved) = tokio::join!(self.existing(label), self.saved(label));
        let with_image = |container: Container| {
            let image = inspect::image_id(&container).to_owned();
            (container, image)
        };
        Ok(parking::merge(existing?, saved?).into_iter().map(with_image).collect())
    }

    async fn existing(&self, label: &str) -> Result<Vec<Container>, Failure> {
        let output = self.shell.query(&[DEFINE_LIST, INSPECT_ALL], &[&self.project, label]).await;
        let found = output.and_then(|output| inspect::containers(&output, &self.name));
        found.map_err(self.cannot("list containers"))
    }

    /// Removes what [`CREATE`] has added to the `known` containers. If this fails, the next run
    /// finds the stopped containers.
    async fn discard(&self, label: &str, known: &str) {
        let script = [DEFINE_LIST, DEFINE_DISCARD, DISCARD];
        let _ = self.change(&script, &[&self.project, label, known], &[]).await;
    }

    async fn containers_with_images(&self) -> Result<Vec<Container>, Failure> {
        let found = self.list(SERVICE).await?;
        let ids: Vec<_> = found.iter().map(|(_, image)| image.as_str()).collect();
        let images = self.images(&ids).await?;
        let containers = found.into_iter().map(|(mut container, id)| {
            if let Some(image) = images.iter().find(|image| image.id == id) {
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
    inspect::images(&shell.query(&[INSPECT_IMAGES], names).await?)
}

/// Whether Compose failed because a container was removed while it worked.
fn is_about_removed_container(error: &io::Error) -> bool {
    let text = error.to_string().to_lowercase();
    text.contains("no such container") || text.contains("marked for removal")
}
