//! How the model's agents report the tasks that the deployments list.

use api::types::{Deployment, TaskState};

use super::docker::Status;
use super::state::{State, known_until};

impl State {
    /// Updates the reports of the hosts that are up. A report outlasts its container and its host.
    pub(super) fn report_tasks(&mut self) {
        let mut reports = Vec::new();
        let versions = self.records().deployments.values().flat_map(|record| &record.job_versions);
        for (id, task) in versions.flat_map(|version| &version.tasks) {
            let node = task.node.as_deref().unwrap_or_default();
            let host = self.hosts.get(node).filter(|_| !self.down.contains(node));
            let mut known =
                host.iter().flat_map(|host| host.containers.iter().chain(&host.removed));
            let Some(container) = known.find(|container| container.id.starts_with(id)) else {
                continue;
            };
            let state = match container.status(known_until(self.local, node)) {
                Status::Exited(0) if container.stopped.is_none() => TaskState::Completed,
                Status::Exited(_) => TaskState::Stopped,
                Status::Created | Status::Running | Status::Restarting => TaskState::Pending,
            };
            reports.push((id.clone(), state));
        }
        self.task_reports.extend(reports);
    }

    /// A record as the API returns it: with the reported states, and without removed nodes' names.
    pub(super) fn with_task_reports(&self, mut record: Deployment) -> Deployment {
        for (id, task) in record.job_versions.iter_mut().flat_map(|version| &mut version.tasks) {
            task.state = self.task_reports.get(id).copied().unwrap_or(task.state);
            task.node.take_if(|node| !self.hosts.contains_key(node.as_str()));
        }
        record
    }
}
