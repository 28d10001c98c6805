//! Parks containers, and brings them back.
//!
//! `docker container prune` removes parked containers. Parking therefore first saves a snapshot of
//! the container in the project's private directory, and tags its image if that has no name. The
//! snapshot counts as the parked container until that is restored or removed.

mod requests;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use api::compose::SERVICE;
use api::error::Failure;
use serde_json::{Value, json};

use super::Host;
use super::containers::{DEFINE_AWAIT_NETWORKS, DEFINE_SET_NAME, DEFINE_STATE};
use super::inspect::{self, text};
use crate::model::{Container, State};

/// Prints the snapshots in the directory `$1`, one on each line.
pub(crate) const READ_SNAPSHOTS: &str = r#"
for file in "$1"/*; do
    case $file in *.partial) ;; *) [ ! -f "$file" ] || { cat "$file" && echo; } || exit; esac
done"#;

/// Saves the input of `size` bytes as the snapshot of a container, and tags its image if that is
/// dangling, which a hidden file records. Then it stops the container, turns its restart policy off, and renames it.
///
/// A full disk must not block a fix, so the script continues if it cannot save. `docker update`
/// fails while a process has just exited, so it follows the stop. A dead container cannot be
/// updated at all. The second stop is for an agent that was restarting the container meanwhile.
pub(crate) const PARK: &str = r#"
id=$1 name=$2 directory=$3 size=$4 image=$5 tag=$6
umask 077
partial=$directory/$id.partial
{
    mkdir -p "$directory" && cat >"$partial" && [ "$(wc -c <"$partial")" -eq "$size" ] &&
        mv "$partial" "$directory/$id" || rm -f "$partial"
    [ -z "$tag" ] || [ "$(docker image inspect -f '{{len .RepoTags}}' -- "$image")" != 0 ] ||
        { true >"$directory/.$tag"; docker tag -- "$image" "$tag"; }
} >/dev/null 2>&1
for attempt in 1 2 3 4 5; do
    error=$({ docker stop "$id" && docker update --restart no "$id"; } 2>&1 >/dev/null &&
        set_name "$id" "$name" && docker stop "$id" 2>&1 >/dev/null) && exit
    now=$(state "$id") || exit
    case $now in
        '') exit 0 ;;
        dead) docker rm -f "$id" || set_name "$id" "$name"; exit 0 ;;
        paused) docker unpause "$id" >/dev/null ;;
    esac
    sleep 0.25
done
echo "$error"; exit 1"#;

/// Gives a container its name and, unless `policy` is empty, its restart policy. Then it starts the
/// container if `action` is `start`, and deletes the file `snapshot`.
pub(crate) const UNPARK: &str = r#"
id=$1 name=$2 policy=$3 action=$4 snapshot=$5
set_name "$id" "$name" || exit
attempts=5
until [ -z "$policy" ] || error=$(docker update --restart "$policy" "$id" 2>&1); do
    if [ $((attempts -= 1)) = 0 ]; then echo "$error"; exit 1; fi
    sleep 0.25
done
[ "$action" != start ] || docker start "$id" >/dev/null || exit
[ ! -f "$snapshot" ] || rm -f "$snapshot""#;

/// Creates the container `name` in place of `stale` and of any container with that name. `volumes`
/// must exist, and the other arguments are the networks to wait for. Each line of the input is the
/// path and the body of a POST request to Docker's API.
///
/// Docker cancels a request when its connection is half closed, so the client reads from a FIFO
/// that stays open.
pub(crate) const RECREATE: &str = r#"
name=$1 stale=$2 volumes=$3; shift 3
[ -z "$volumes" ] || docker volume inspect -- $volumes >/dev/null || exit
await_networks "$@" || exit
docker rm -f -- "$name" $stale >/dev/null 2>&1
pipes=$(mktemp -d) || exit
trap 'rm -rf "$pipes"' EXIT
while read -r path body; do
    rm -f "$pipes/request"; mkfifo "$pipes/request" || exit
    exec 7<>"$pipes/request"
    printf 'POST %s HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s' \
        "$path" $(printf %s "$body" | wc -c) "$body" >&7 2>/dev/null &
    answer=$(docker system dial-stdio <&7)
    kill $! 2>/dev/null
    case $answer in HTTP/1.?\ 2*) ;; *) printf '%s\n' "$answer" | tail -n 1; exit 1; esac
done"#;

/// Pulls the image with the digest `$1`.
pub(crate) const PULL_AGAIN: &str = r#"docker pull -q -- "$1""#;

const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How often a restoration is tried, because a prune may run meanwhile.
const UNPARK_ATTEMPTS: usize = 3;

impl Host {
    /// Stops a container, keeps it from restarting with Docker, and frees its name. If it is gone,
    /// only its snapshot is saved.
    pub(crate) async fn park(&self, container: &Container) -> Result<(), Failure> {
        let mut snapshot = Value::clone(&container.snapshot.0);
        snapshot["RepoDigests"] = json!(container.image_digests);
        // Removing the tag would delete an image that a Compose file names by its ID.
        let image = inspect::image_id(container);
        let is_named = container.original.is_some() || snapshot["Config"]["Image"] != image;
        let tag = if is_named { image_tag(container) } else { String::new() };
        let (snapshot, name) = (snapshot.to_string(), inspect::parked_name(container));
        let (directory, size) = (self.snapshot_directory(), snapshot.len().to_string());
        let arguments = [&container.id, &name, &directory, &size, image, &tag];
        let script = [DEFINE_STATE, DEFINE_SET_NAME, PARK];
        let grace = inspect::grace_period(container);
        let result = self.change_slowly(grace, &script, &arguments, snapshot.as_bytes()).await;
        result.map_err(self.cannot(&format!("stop {}", container.name)))
    }

    /// Restores the name and the restart policy of a container, and starts it if it `must_run`. A
    /// container that is gone is created again. Returns the container as it is afterwards.
    pub(crate) async fn unpark(
        &self,
        old: &Container,
        must_run: bool,
    ) -> Result<Container, Failure> {
        let mut result = self.try_unpark(old, must_run, false).await;
        for _ in 1..UNPARK_ATTEMPTS {
            let Err(failure) = &result else { break };
            let cause = failure.causes.concat().to_lowercase();
            // A stopped container refers to its networks by ID, and a pruned one has a new ID.
            let lost_network = cause.contains("network") && cause.contains("not found");
            let was_pruned = ["no such container", "marked for removal"];
            if !lost_network && !was_pruned.iter().any(|words| cause.contains(words)) {
                break;
            }
            result = self.try_unpark(old, must_run, lost_network).await;
        }
        result
    }

    /// Finishes the parking or the restoration of a container that is half parked.
    pub(crate) async fn finish_parking(&self, container: &Container) -> Result<(), Failure> {
        match container.parked {
            true => self.park(container).await,
            false => self.unpark(container, false).await.map(drop),
        }
    }

    pub(super) fn snapshot_directory(&self) -> String {
        self.state_path("parked")
    }

    /// Returns the saved containers that match a label filter, as they were before their parking.
    pub(super) async fn saved(&self, label: &str) -> Result<Vec<Container>, Failure> {
        let output = self.shell.query(&[READ_SNAPSHOTS], &[&self.snapshot_directory()]).await;
        let output = output.map_err(self.cannot("read the snapshots of parked containers"))?;
        // A crash of the host can leave an empty file.
        let snapshots = output.lines().filter_map(|line| serde_json::from_str(line).ok());
        let saved = snapshots.filter_map(|json| inspect::container(&json, &self.name).ok());
        let matches =
            |saved: &Container| label == SERVICE || label == format!("{SERVICE}={}", saved.service);
        Ok(saved.filter(matches).collect())
    }

    async fn try_unpark(
        &self,
        old: &Container,
        must_run: bool,
        lost_network: bool,
    ) -> Result<Container, Failure> {
        let existing = self.all_containers().await?;
        let copies = copies(&existing);
        let current = match find(&existing, &old.id) {
            Some(current)
                if !lost_network
                    && (!current.is_stuck || current.state == State::Running)
                    && !current.shares.iter().any(|owner| copies.contains_key(owner.as_str())) =>
            {
                current.clone()
            }
            stale => self.recreate(old, stale, &copies).await?,
        };
        // Compose gives the number of a pruned container to the next one.
        let name = match existing.iter().find(|other| other.name == old.name && !other.parked) {
            Some(other) if other.id != old.id && other.original.as_ref() != Some(&old.id) => {
                format!("{}-{:.12}", old.name, old.id)
            }
            _ => old.name.clone(),
        };
        let has_policy = !current.parked && current.restart_policy == old.restart_policy;
        let policy = if has_policy { "" } else { &old.restart_policy };
        let runs = matches!(current.state, State::Running | State::Restarting);
        let action = if must_run && !runs { "start" } else { "leave" };
        let snapshot = format!("{}/{}", self.snapshot_directory(), old.id);
        let arguments = [&current.id, &name, policy, action, &snapshot];
        let result = self.change(&[DEFINE_SET_NAME, UNPARK], &arguments, &[]).await;
        result.map_err(self.cannot(&format!("restore {}", old.name)))?;
        let restored = self.inspect(&current.id).await?;
        Ok(Container { image_digests: old.image_digests.clone(), ..restored })
    }

    /// Creates a parked copy of `old` in place of `stale`.
    async fn recreate(
        &self,
        old: &Container,
        stale: Option<&Container>,
        copies: &BTreeMap<&str, &str>,
    ) -> Result<Container, Failure> {
        let cannot = self.cannot(&format!("create the removed container {} again", old.name));
        let (name, image) = (inspect::parked_name(old), self.provide_image(old).await?);
        let requests = requests::to_recreate(old, &name, &image, copies);
        let input: String =
            requests.iter().map(|(path, body)| format!("{path} {body}\n")).collect();
        let volumes = Vec::from_iter(old.volumes.values().map(String::as_str)).join(" ");
        let mut arguments = vec![name.as_str(), stale.map_or("", |stale| &stale.id), &volumes];
        arguments.extend(requests::networks(&old.snapshot.0).map(|(network, _)| network));
        let _scaling = self.scaling.lock().await;
        let script = [DEFINE_AWAIT_NETWORKS, RECREATE];
        self.change(&script, &arguments, input.as_bytes()).await.map_err(&cannot)?;
        let mut existing = self.containers(&old.service).await?.into_iter();
        let copy = existing.find(|copy| copy.original.as_ref() == Some(&old.id));
        copy.ok_or_else(|| cannot(io::Error::other("no such container after its creation")))
    }

    /// Returns a reference to the image of `old`, after pulling it if it is gone.
    async fn provide_image(&self, old: &Container) -> Result<String, Failure> {
        let id = inspect::image_id(old);
        // The update may have moved the name to another image.
        for reference in [text(&old.snapshot.0["Config"]["Image"]), id] {
            if self.images(&[reference]).await?.iter().any(|image| image.id == id) {
                return Ok(reference.to_owned());
            }
        }
        let mut error = io::Error::other("it came from no registry");
        for digest in &old.image_digests {
            match self.change_slowly(PULL_TIMEOUT, &[PULL_AGAIN], &[digest], &[]).await {
                Ok(()) => return Ok(digest.clone()),
                Err(refusal) => error = refusal,
            }
        }
        let message = format!("{} and its image were removed from {}", old.name, self.name);
        Err(Failure::new(message).because(&error).hint("deploy a version that works"))
    }
}

/// Returns the container with an ID, or else its complete copy.
pub(crate) fn find<'a>(existing: &'a [Container], id: &str) -> Option<&'a Container> {
    let is_complete = |copy: &Container| !copy.parked || copy.state != State::Created;
    let copy =
        || existing.iter().find(|copy| copy.original.as_deref() == Some(id) && is_complete(copy));
    existing.iter().find(|container| container.id == id).or_else(copy)
}

/// Returns the tag that keeps `docker image prune` from deleting the image of a parked container.
pub(super) fn image_tag(container: &Container) -> String {
    format!("overlayd-parked:{:.12}", inspect::image_id(container).trim_start_matches("sha256:"))
}

/// Adds what the `saved` containers tell about the parked ones, and adds those that are gone.
pub(super) fn merge(mut containers: Vec<Container>, saved: Vec<Container>) -> Vec<Container> {
    for saved in saved {
        let had_failed = !saved.parked && saved.is_failing();
        match containers.iter_mut().find(|container| container.id == saved.id) {
            Some(container) if container.parked => container.had_failed = had_failed,
            Some(container) => {
                container.is_half_parked = true;
                if matches!(container.state, State::Exited(_)) {
                    (container.parked, container.had_failed) = (true, had_failed);
                    (container.restart_policy, container.snapshot) =
                        (saved.restart_policy, saved.snapshot);
                }
            }
            None => containers.push(Container {
                state: if saved.state == State::Created { saved.state } else { State::Exited(0) },
                parked: true,
                is_stuck: false,
                had_failed,
                ..saved
            }),
        }
    }
    containers
}

/// Returns the IDs of the copies by the IDs of their originals.
fn copies(existing: &[Container]) -> BTreeMap<&str, &str> {
    existing.iter().filter_map(|copy| Some((copy.original.as_deref()?, &*copy.id))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Condition;

    #[test]
    fn snapshots_stand_in_for_pruned_containers_and_tell_which_ones_worked() {
        let container = |id: &str, state, parked| Container {
            id: id.into(),
            state,
            parked,
            ..Container::default()
        };
        let existing = vec![container("crashed", State::Exited(1), true)];
        let saved = vec![
            container("crashed", State::Restarting, false),
            container("pruned", State::Running, false),
        ];
        let merged = merge(existing, saved);
        let conditions: Vec<_> = merged.iter().map(Container::condition).collect();
        assert_eq!(conditions, [Condition::Stopped, Condition::Parked]);
    }
}
