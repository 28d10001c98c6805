//! Finds the replicas that Docker has not restarted, and the standbys whose exit it does not list.
//!
//! No event tells of such a failure. Docker's listing may not either: a container that exits while
//! Docker's disk is full stays listed as running. Each one is therefore inspected, unless its
//! last known process is alive.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use bollard::Docker;
use failover::{Container, Status};
use futures_util::future::join_all;
use keeper::process::{Process, ProcessExt as _};
use tokio::time::timeout;

use super::shutdowns::RunningMarks;
use crate::docker_engine::Startup;
use crate::docker_engine::summary::awaits_start;

/// The first process of each running container, by container ID.
#[derive(Default)]
pub(super) struct Processes(BTreeMap<String, Process>);

impl Processes {
    /// Corrects [`Container::status`], and sets [`Container::has_failed_start`] and
    /// [`Container::is_down_since_shutdown`]. Returns whether the result holds until the next event.
    pub(super) async fn mark_stopped(
        &mut self,
        docker: &Docker,
        containers: Vec<&mut Container>,
        marks: &RunningMarks,
        startup: Option<Startup>,
    ) -> bool {
        let mut before = mem::take(&mut self.0);
        let mut inspections = Vec::new();
        for container in containers {
            if let Some(process) = before.remove(&container.id).filter(Process::is_alive) {
                self.0.insert(container.id.clone(), process);
                continue;
            }
            inspections.push(async move {
                let details = timeout(TIMEOUT, docker.inspect_container(&container.id, None)).await;
                (container, details)
            });
        }
        let mut is_final = true;
        for (container, details) in join_all(inspections).await {
            let Ok(Ok(details)) = details else {
                is_final = false;
                continue;
            };
            container.is_down_since_shutdown = marks.observe(&container.id, &details, startup);
            let awaits_start = awaits_start(&details);
            let state = details.state.unwrap_or_default();
            if state.restarting == Some(true) {
                is_final = false;
            } else if state.running == Some(true) {
                let pid = state.pid.and_then(|pid| u32::try_from(pid).ok());
                if let Some(process) = pid.and_then(|pid| Process::from_pid(pid).ok()) {
                    self.0.insert(container.id.clone(), process);
                }
            } else if awaits_start || container.runs() {
                container.status = Status::Stopped;
                container.has_failed_start = awaits_start;
            }
        }
        is_final
    }
}

/// Docker delays an inspection while the container starts, which must not delay a failover.
const TIMEOUT: Duration = Duration::from_secs(1);
