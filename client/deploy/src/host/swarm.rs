//! What Docker Swarm has on one host. The output may come from an untrusted worker.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::time::UNIX_EPOCH;

use api::error::{Failure, escape_untrusted};
use data_encoding::BASE64;
use inspection::{ContainerView, MountKind, Status, view};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Host;
use super::operation::{HostOperation, ReleasePart};
use crate::model::SwarmTask;
use crate::templates::swarm::SERVICE_NAME_LABEL;

/// The directory in the project's state for what `--prepare` preserves.
const DIRECTORY: &str = "swarm";
/// The file in that directory with the stack's tasks.
pub(crate) const TASK_RECORD: &str = "tasks.json";
/// More than Swarm allows in a secret or a config.
const MAX_VALUE_BYTES: u64 = 2 << 20;

/// A host's role in a Swarm.
#[derive(Deserialize)]
pub(crate) struct Membership {
    /// Empty outside of a Swarm.
    pub(crate) node_id: String,
    pub(crate) is_manager: bool,
}

/// A line of [`HostOperation::ListSwarmActivity`].
#[derive(Deserialize)]
pub(crate) enum Activity {
    /// `replicas` starts with `RUNNING/DESIRED`.
    Service {
        name: String,
        replicas: String,
    },
    /// A manager has failed to list the services.
    UnknownServices,
    Network {
        name: String,
    },
    /// `task` is empty unless Swarm runs the container. Commas separate the items of the lists.
    Container {
        name: String,
        task: String,
        service: String,
        mounts: String,
        networks: String,
    },
}

#[derive(Deserialize)]
struct Event {
    #[serde(rename = "Actor")]
    actor: Actor,
    time: u64,
}

#[derive(Deserialize)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Attributes")]
    labels: BTreeMap<String, String>,
}

impl Host {
    pub(crate) async fn swarm_membership(&self) -> Result<Membership, Failure> {
        let output = self.shell.query(&HostOperation::ReadSwarmMembership).await;
        let parsed = output.and_then(|output| Ok(serde_json::from_str(&output)?));
        parsed.map_err(self.cannot("look for a Swarm"))
    }

    /// Inspects all objects of a kind, such as `service`.
    pub(crate) async fn inspect_swarm<T: DeserializeOwned>(
        &self,
        kind: &str,
    ) -> Result<Vec<T>, Failure> {
        let output = self.shell.query(&HostOperation::InspectSwarm { kind: kind.into() }).await;
        let parsed = output.and_then(|output| Ok(serde_json::from_str(&output)?));
        parsed.map_err(self.cannot(&format!("read Swarm's {kind}s")))
    }

    /// The tasks that have been started and still have their containers.
    pub(crate) async fn swarm_tasks(&self) -> Result<Vec<SwarmTask>, Failure> {
        let containers: Vec<Value> = self.inspect_swarm("container").await?;
        Ok(containers.iter().filter_map(|json| started_task(&view(json), &self.name)).collect())
    }

    /// The tasks in Docker's recent events, without their volumes. Their containers may be gone.
    pub(crate) async fn recent_swarm_tasks(&self) -> Result<Vec<SwarmTask>, Failure> {
        let events = self.json_lines(&HostOperation::ReadSwarmEvents).await;
        let events = events.map_err(self.cannot("read Docker's events"))?;
        let tasks = events.into_iter().filter_map(|Event { actor, time }| {
            Some(SwarmTask {
                unix_seconds: time,
                ..identify(&actor.id, &actor.labels, &self.name)?
            })
        });
        Ok(tasks.collect())
    }

    pub(crate) async fn swarm_activity(
        &self,
        with_services: bool,
    ) -> Result<Vec<Activity>, Failure> {
        let lines = self.json_lines(&HostOperation::ListSwarmActivity { with_services }).await;
        lines.map_err(self.cannot("list Swarm's tasks and networks"))
    }

    /// The value of the secret with the ID `secret`, which a running task mounts.
    pub(crate) async fn swarm_secret(&self, task: &SwarmTask, secret: &str) -> io::Result<Vec<u8>> {
        let is_id = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if !is_id(secret) || !is_id(&task.container) {
            return Err(io::Error::other("Docker reported an invalid ID"));
        }
        let read = HostOperation::ReadSwarmSecret {
            container: task.container.clone(),
            secret: secret.to_owned(),
            image: task.image_id.clone(),
        };
        only_file(&self.shell.query(&read).await?)
    }

    /// Protects an anonymous volume from the removal of its task.
    pub(crate) async fn keep_volume(&self, volume: &str) -> Result<(), Failure> {
        let keep = HostOperation::KeepVolume { holder: holder_name(volume), volume: volume.into() };
        self.change(&keep, &[]).await.map_err(self.cannot(&format!("keep volume {volume}")))
    }

    /// The path of a file that [`Self::write_swarm_file`] writes.
    pub(crate) fn swarm_file(&self, name: &str) -> String {
        self.state_path(&format!("{DIRECTORY}/{name}"))
    }

    pub(crate) async fn write_swarm_file(&self, name: &str, data: &[u8]) -> Result<(), Failure> {
        let cannot = self.cannot(&format!("save {}", escape_untrusted(name)));
        if name.contains('/') {
            return Err(cannot(io::ErrorKind::InvalidInput.into()));
        }
        let directory = self.state_path(DIRECTORY);
        let write =
            HostOperation::WriteSwarmFile { directory, name: name.into(), size: data.len() };
        self.change(&write, data).await.map_err(cannot)
    }

    /// The files of the secrets and configs that `--prepare` has saved here.
    pub(crate) async fn swarm_values(&self) -> Result<Vec<String>, Failure> {
        let list = HostOperation::ListDirectory { directory: self.swarm_file("") };
        let names = self.shell.query(&list).await.map_err(self.cannot("list saved secrets"))?;
        Ok(names.lines().filter(|name| *name != TASK_RECORD).map(str::to_owned).collect())
    }

    /// Reads one of the [`Self::swarm_values`].
    pub(crate) async fn read_swarm_value(&self, name: &str) -> Result<Vec<u8>, Failure> {
        let read = HostOperation::ReadRelease {
            directory: self.state_path(DIRECTORY),
            digest: name.to_owned(),
            part: ReleasePart::Whole,
        };
        let value = self.read_file(read, MAX_VALUE_BYTES).await;
        value.map_err(self.cannot(&format!("read {}", escape_untrusted(name))))
    }

    /// Deletes the secrets and configs that `--prepare` has saved.
    pub(crate) async fn delete_swarm_values(&self) -> Result<(), Failure> {
        let kept = vec![TASK_RECORD.to_owned()];
        let clean = HostOperation::CleanDirectory { directory: self.swarm_file(""), kept };
        self.change(&clean, &[]).await.map_err(self.cannot("delete the secrets of --prepare"))
    }

    /// The contents of [`TASK_RECORD`], if it exists.
    pub(crate) async fn swarm_record<T: DeserializeOwned>(&self) -> Result<Option<T>, Failure> {
        let record = self.swarm_file(TASK_RECORD);
        let cannot = self.cannot(&format!("read {record}"));
        Ok(self.json_lines(&HostOperation::ReadSwarmRecord { record }).await.map_err(cannot)?.pop())
    }

    /// Deletes the holders of the `volumes`, and [`TASK_RECORD`] if the move `is_complete`.
    pub(crate) async fn finish_swarm_move(
        &self,
        volumes: &[&String],
        is_complete: bool,
    ) -> Result<(), Failure> {
        let finish = HostOperation::FinishSwarmMove {
            record: is_complete.then(|| self.swarm_file(TASK_RECORD)),
            holders: volumes.iter().map(|volume| holder_name(volume)).collect(),
        };
        self.change(&finish, &[]).await.map_err(self.cannot("clean up after the move from Swarm"))
    }

    async fn json_lines<T: DeserializeOwned>(&self, read: &HostOperation) -> io::Result<Vec<T>> {
        let output = self.shell.query(read).await?;
        output.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
    }
}

/// The name of the container that keeps an anonymous volume.
pub(crate) fn holder_name(volume: &str) -> String {
    format!("overlayd-keep-{volume:.12}")
}

/// Reads a task's service and slot from its name, which is `SERVICE.SLOT.ID` or `SERVICE.NODE.ID`.
fn identify(container: &str, labels: &BTreeMap<String, String>, node: &str) -> Option<SwarmTask> {
    let place = labels.get("com.docker.swarm.task.name")?.rsplit('.').nth(1)?;
    Some(SwarmTask {
        service: escape_untrusted(labels.get(SERVICE_NAME_LABEL)?),
        node: node.to_owned(),
        slot: place.parse().ok().filter(|slot| *slot > 0),
        container: escape_untrusted(container),
        ..SwarmTask::default()
    })
}

fn started_task(container: &ContainerView, node: &str) -> Option<SwarmTask> {
    let state = &container.state;
    // A container that was never started has the year 1.
    let started = humantime::parse_rfc3339(&state.started_at).ok()?;
    let is_running = matches!(state.status, Status::Running | Status::Paused);
    let volumes = container.mounts_of_kind(MountKind::Volume);
    Some(SwarmTask {
        image_id: escape_untrusted(&container.image),
        volumes: volumes
            .map(|mount| (escape_untrusted(&mount.destination), escape_untrusted(&mount.name)))
            .collect(),
        is_running,
        unix_seconds: started.duration_since(UNIX_EPOCH).ok()?.as_secs(),
        ..identify(&container.id, &container.config.labels, node)?
    })
}

/// The first file of a tar archive in Base64. Swarm has no empty secrets.
fn only_file(base64: &str) -> io::Result<Vec<u8>> {
    let incomplete = || io::Error::other("`docker cp` did not return the value");
    let bytes = BASE64.decode(base64.replace('\n', "").as_bytes()).map_err(|_| incomplete())?;
    let mut archive = tar::Archive::new(bytes.as_slice());
    let entry = archive.entries()?.next().ok_or_else(incomplete)??;
    let size = entry.size();
    let mut value = Vec::new();
    // A sparse file can be larger than its archive.
    entry.take(bytes.len() as u64).read_to_end(&mut value)?;
    if size == 0 || value.len() as u64 != size {
        return Err(incomplete());
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_secret_is_an_error() -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(3);
        let mut builder = tar::Builder::new(Vec::new());
        builder.append_data(&mut header, "secret", &b"\xff\0\n"[..])?;
        let archive = builder.into_inner()?;
        assert_eq!(only_file(&BASE64.encode(&archive))?, b"\xff\0\n");
        for length in [0, 512, 514] {
            assert!(only_file(&BASE64.encode(&archive[..length])).is_err());
        }
        Ok(())
    }
}
