//! Parks containers, and brings them back.
//!
//! `docker container prune` removes parked containers. Parking therefore first saves a snapshot of
//! the container in the project's private directory, and tags its image if that has no name. The
//! snapshot counts as the parked container until that is restored or removed.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use api::compose::{ORIGINAL, RECREATED_FROM};
use api::error::Failure;
use inspection::Recreation;
use serde_json::json;

use super::Host;
use super::docker_error::DockerError;
use super::inspect;
use super::operation::HostOperation;
use super::script::{Words, strings};
use crate::model::{Container, State};

const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How often a restoration is tried, because a prune may run meanwhile.
const UNPARK_ATTEMPTS: usize = 3;

impl Host {
    /// Stops a container, keeps it from restarting with Docker, and frees its name. If it is gone,
    /// only its snapshot is saved.
    pub(crate) async fn park(&self, container: &Container) -> Result<(), Failure> {
        let mut snapshot = container.snapshot.raw().clone();
        snapshot["RepoDigests"] = json!(container.image_digests);
        // Removing the tag would delete an image that a Compose file names by its ID.
        let image = container.snapshot.image.as_str();
        let is_named = container.original.is_some()
            || container.label(RECREATED_FROM).is_some()
            || container.snapshot.config.image != image;
        let snapshot = snapshot.to_string();
        let park = HostOperation::Park {
            id: container.id.clone(),
            name: container.replica(),
            parked_name: inspect::parked_name(container),
            directory: self.snapshot_directory(),
            size: snapshot.len(),
            image: image.to_owned(),
            tag: is_named.then(|| image_tag(container)),
        };
        let grace = inspect::grace_period(container);
        let result = self.change_slowly(grace, &park, snapshot.as_bytes()).await;
        result.map_err(self.cannot(&format!("stop {}", container.replica())))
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
            let cause = failure.causes.concat();
            let lost_network = DockerError::NetworkGone.matches(&cause);
            if !lost_network && !DockerError::ContainerGone.matches(&cause) {
                break;
            }
            result = self.try_unpark(old, must_run, lost_network).await;
        }
        result
    }

    /// Finishes the parking or the restoration of a container that is half parked.
    pub(crate) async fn finish_parking(&self, container: &Container) -> Result<(), Failure> {
        if container.parked {
            self.park(container).await
        } else {
            self.unpark(container, false).await.map(drop)
        }
    }

    pub(super) fn snapshot_directory(&self) -> String {
        self.state_path("parked")
    }

    /// Returns the saved containers, as they were before their parking.
    pub(super) async fn saved(&self) -> Result<Vec<Container>, Failure> {
        let read = HostOperation::ReadSnapshots { directory: self.snapshot_directory() };
        let output = self.shell.query(&read).await;
        let output = output.map_err(self.cannot("read the snapshots of parked containers"))?;
        // A crash of the host can leave an empty file.
        let snapshots = output.lines().filter_map(|line| serde_json::from_str(line).ok());
        let saved = snapshots.filter_map(|json| inspect::container(json, &self.name).ok());
        Ok(saved.collect())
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
        let runs = matches!(current.state, State::Running | State::Restarting);
        let unpark = HostOperation::Unpark {
            id: current.id.clone(),
            name,
            policy: (!has_policy).then(|| old.restart_policy.clone()),
            start: must_run && !runs,
            directory: self.snapshot_directory(),
            original: old.id.clone(),
        };
        let result = self.change(&unpark, &[]).await;
        result.map_err(self.cannot(&format!("restore {}", old.replica())))?;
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
        let cannot = self.cannot(&format!("create the removed container {} again", old.replica()));
        let name = inspect::parked_name(old);
        let image = self.provide_image(old).await?;
        let mut labels = old.snapshot.config.labels.clone();
        labels.insert(ORIGINAL.into(), old.id.clone());
        labels.remove(RECREATED_FROM);
        let recreation = Recreation {
            snapshot: &old.snapshot,
            name: &name,
            image: &image,
            labels: &labels,
            copies,
            keeps_anonymous_volumes: true,
        };
        let requests = recreation.requests();
        let input: String =
            requests.iter().map(|(path, body)| format!("{path} {body}\n")).collect();
        let recreate = HostOperation::Recreate {
            name,
            stale: stale.map(|stale| stale.id.clone()),
            volumes: Words(strings(old.volumes.values())),
            networks: strings(old.snapshot.network_settings.networks.keys()),
        };
        let _scaling = self.scaling.lock().await;
        self.change(&recreate, input.as_bytes()).await.map_err(&cannot)?;
        let mut existing = self.containers(&old.service).await?.into_iter();
        let copy = existing.find(|copy| copy.original.as_ref() == Some(&old.id));
        copy.ok_or_else(|| cannot(io::Error::other("no such container after its creation")))
    }

    /// Returns a reference to the image of `old`, after pulling it if it is gone.
    async fn provide_image(&self, old: &Container) -> Result<String, Failure> {
        let id = old.snapshot.image.as_str();
        // The update may have moved the name to another image.
        for reference in [old.snapshot.config.image.as_str(), id] {
            if self.images(&[reference]).await?.iter().any(|image| image.id == id) {
                return Ok(reference.to_owned());
            }
        }
        let mut error = io::Error::other("it came from no registry");
        for digest in &old.image_digests {
            let pull = HostOperation::PullAgain { digest: digest.clone() };
            match self.change_slowly(PULL_TIMEOUT, &pull, &[]).await {
                Ok(()) => return Ok(digest.clone()),
                Err(refusal) => error = refusal,
            }
        }
        let message = format!("{} and its image were removed from {}", old.replica(), self.name);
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
    format!("overlayd-parked:{:.12}", container.snapshot.image.trim_start_matches("sha256:"))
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
                    container.parked = true;
                    container.had_failed = had_failed;
                    container.restart_policy = saved.restart_policy;
                    container.snapshot = saved.snapshot;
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
