//! What a user can observe. The oracle gets nothing else.

use std::collections::BTreeSet;

use api::types::DataMoves;
use tokio::time::Instant;

use super::stack::JOBS;
use crate::simulation::access::{List, allowed_clients, allowed_destinations};
use crate::simulation::docker::{Container, Status};
use crate::simulation::outcome::Outcome;
use crate::simulation::state::State;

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
}

/// A running container that is not a job.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) service: String,
    pub(super) node: &'static str,
    pub(super) page: String,
    pub(super) volume: Option<String>,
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
        Self {
            service: key.to_owned(),
            node,
            page: container.page().to_owned(),
            volume: container.spec.volumes.get("/data").cloned(),
            gets_traffic: backend.is_some_and(|seen| seen.gets_traffic),
            access: Access {
                clients: allowed_clients(state, node, container, "shop_default"),
                destinations: allowed_destinations(state, node, container),
                sources: definition.and_then(|definition| definition.sources.clone()),
            },
        }
    }
}
