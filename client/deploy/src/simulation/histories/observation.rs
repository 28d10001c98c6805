//! What a user can observe. The oracle gets nothing else.

use std::collections::BTreeSet;

use api::types::{DataMoves, Project};
use tokio::time::Instant;

use super::clients::{self, Rows};
use super::stack::{JOBS, SECRET};
use crate::model::StoreKey;
use crate::release::Release;
use crate::simulation::access::{List, allowed_clients, allowed_destinations};
use crate::simulation::docker::{Container, SHOP, Status};
use crate::simulation::outcome::Outcome;
use crate::simulation::state::State;
use crate::{ObjectKind, StoredObject};

/// How a command has ended, by its exit code and its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    Succeeded,
    /// It has saved its release, but could not deploy every replica.
    PartlyDeployed,
    /// It has failed before any change.
    Refused,
    RolledBack,
    /// It has failed, and some of its changes remain.
    Unfinished,
    Killed,
}

/// The cluster between two events.
#[derive(Default)]
pub(super) struct Observation {
    pub(super) down: BTreeSet<&'static str>,
    pub(super) drained: BTreeSet<&'static str>,
    /// The number of hosts that are neither.
    pub(super) usable_hosts: usize,
    /// The numbers in `stack history`, oldest first.
    pub(super) releases: Vec<u32>,
    pub(super) servers: Vec<Server>,
    /// The volumes that `volume ls` shows as old or incomplete.
    pub(super) moves: DataMoves,
    /// The jobs that have started since the previous observation.
    pub(super) job_runs: Vec<JobRun>,
    /// The container of `service run`, if the event has started one.
    pub(super) task: Option<Task>,
    /// The volumes of all members, except for the old and incomplete ones.
    pub(super) volumes: Vec<Volume>,
    /// The value of the secret in the store.
    pub(super) secret: Option<u32>,
    pub(super) managers: BTreeSet<&'static str>,
    /// The managers that could supply the current secrets by themselves.
    pub(super) secret_holders: BTreeSet<&'static str>,
    /// The same for the current release.
    pub(super) release_holders: BTreeSet<&'static str>,
}

#[derive(Debug)]
pub(super) struct Volume {
    pub(super) node: &'static str,
    pub(super) name: String,
    pub(super) rows: Rows,
    /// Whether it is anonymous, and neither a container nor a move refers to it.
    pub(super) is_detached: bool,
}

#[derive(Debug)]
pub(super) struct Task {
    pub(super) service: &'static str,
    pub(super) node: &'static str,
    /// What it has found in its volume, and its own row.
    pub(super) rows: Rows,
    /// Whether it has succeeded in writing a row.
    pub(super) has_written: bool,
}

/// A running container that is not a job.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) service: String,
    pub(super) node: &'static str,
    pub(super) page: String,
    pub(super) volume: Option<String>,
    pub(super) rows: Rows,
    /// The value of the secret that it has mounted.
    pub(super) secret: Option<u32>,
    pub(super) gets_traffic: bool,
    pub(super) access: Access,
}

/// Who may connect to a container, and where it may connect to.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Access {
    pub(super) clients: List,
    pub(super) destinations: List,
    pub(super) sources: List,
}

#[derive(Debug)]
pub(super) struct JobRun {
    pub(super) service: String,
    pub(super) page: String,
    pub(super) has_completed: bool,
}

impl Exit {
    pub(super) fn new(outcome: &Outcome) -> Self {
        let message = match &outcome.result {
            None => return Self::Killed,
            Some(Ok(())) => return Self::Succeeded,
            Some(Err(failure)) => &failure.message,
        };
        if message.contains("only partly deployed") {
            Self::PartlyDeployed
        } else if message.contains("failed and was rolled back") {
            Self::RolledBack
        } else if ["the update of", "the move failed", "the data is on"]
            .iter()
            .any(|start| message.starts_with(start))
            || message.contains("is updated, but")
        {
            Self::Unfinished
        } else {
            Self::Refused
        }
    }
}

impl Observation {
    /// `since` is the time of the previous observation.
    pub(super) fn new(state: &State, since: Instant) -> Self {
        let now = Instant::now();
        let mut observation = Self {
            moves: state.records().moves.clone(),
            down: state.down.clone(),
            drained: state.drained.clone(),
            usable_hosts: super::hosts::usable(state).len(),
            releases: state.records().project.releases.iter().map(|id| id.number).collect(),
            volumes: volumes(state),
            secret: stored_secret(state),
            managers: state.hosts.keys().copied().collect(),
            secret_holders: holders(state, Project::STORE),
            release_holders: holders(state, SHOP),
            ..Self::default()
        };
        for (node, host) in &state.hosts {
            for container in host.containers.iter().chain(&host.removed) {
                let is_job = JOBS.contains(&container.service());
                if is_job && container.started >= Some(since) {
                    observation.job_runs.push(JobRun {
                        service: container.service().to_owned(),
                        page: container.page().to_owned(),
                        has_completed: container.stopped.is_none()
                            && container.status(now) == Status::Exited(0),
                    });
                } else if !is_job && container.is_active(now) {
                    observation.servers.push(Server::new(state, node, container));
                }
            }
        }
        observation
    }

    pub(super) fn running(&self, key: &str) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(move |server| server.service == key)
    }

    pub(super) fn serving(&self, key: &str) -> impl Iterator<Item = &Server> {
        self.running(key).filter(|server| server.gets_traffic)
    }
}

impl Server {
    fn new(state: &State, node: &'static str, container: &Container) -> Self {
        let key = container.service();
        let backends = state.backends(key, state.local);
        let backend = backends.iter().find(|seen| seen.container.id == container.id);
        let definition = state.records().services.get(key);
        let host = &state.hosts[node];
        let volume = container.spec.volumes.get("/data");
        let secret_path = container.spec.binds.get(&format!("/run/secrets/{SECRET}"));
        Self {
            service: key.to_owned(),
            node,
            page: container.page().to_owned(),
            volume: volume.cloned(),
            rows: volume.map(|name| clients::read(host, name)).unwrap_or_default(),
            secret: secret_path.and_then(|path| host.copied_file(path)?.parse().ok()),
            gets_traffic: backend.is_some_and(|seen| seen.gets_traffic),
            access: Access {
                clients: allowed_clients(state, node, container, "shop_default"),
                destinations: allowed_destinations(state, node, container),
                sources: definition.and_then(|definition| definition.sources.clone()),
            },
        }
    }
}

fn volumes(state: &State) -> Vec<Volume> {
    let moves = &state.records().moves;
    let mut volumes = Vec::new();
    for (&node, host) in &state.hosts {
        for name in host.volumes.iter().filter(|name| !moves.is_stale(node, name)) {
            let mut mounted = host.containers.iter().flat_map(|user| user.spec.volumes.values());
            let is_detached = name.len() == 64
                && !mounted.any(|other| other == name)
                && !moves.unclaimed.iter().any(|moved| moved.node == node && moved.name == *name);
            let rows = clients::read(host, name);
            volumes.push(Volume { node, name: name.clone(), rows, is_detached });
        }
    }
    volumes
}

/// The managers that have the project's current release. If there is none, that is all of them.
fn holders(state: &State, project: &str) -> BTreeSet<&'static str> {
    let current = state.records().project_named(project).and_then(|record| record.releases.last());
    let has_copy = |node: &&str| {
        current.is_none_or(|id| state.hosts[node].releases_of(project).contains_key(&id.digest))
    };
    state.hosts.keys().copied().filter(has_copy).collect()
}

fn stored_secret(state: &State) -> Option<u32> {
    let id = state.records().project_named(Project::STORE)?.releases.last()?;
    let file =
        state.hosts.values().find_map(|host| host.releases_of(Project::STORE).get(&id.digest))?;
    let objects = Release::decode(id, file.as_bytes()).ok()?.manifest.objects;
    let value = StoredObject::value(&objects, &StoreKey::new(ObjectKind::Secret, SECRET))?;
    str::from_utf8(&value).ok()?.parse().ok()
}
