//! Lists a service's containers as tasks, so that their agents report when they complete.

use std::cell::RefMut;
use std::collections::BTreeSet;

use api::error::Failure;
use api::types::{Deployment, JobVersion, TaskState};

use super::{Ending, Task, Update};
use crate::model::{Container, JobHistory, Kind, State};
use crate::run::replica::Replica;

impl Update<'_> {
    pub(super) fn job_history(&self) -> RefMut<'_, JobHistory> {
        RefMut::map(self.run.jobs.borrow_mut(), |jobs| jobs.entry(&self.plan.key).or_default())
    }

    /// Records a replica as a task before it starts, so that its completion outlasts this run.
    pub(super) async fn record_task(&self, new: &Replica<'_>) -> Result<(), Failure> {
        if self.job_history().wanted.is_none() {
            return Ok(());
        }
        let is_known = self.run.is_task(&new.container) && new.was_started();
        self.list_task(&new.container);
        if self.replaces_working_server() && (!is_known || self.was_unfinished()) {
            if !is_known {
                self.job_history().put_on_probation(&new.container);
            }
            new.probation.set(Some(self.service.monitor_time()));
            // Docker's state of an existing container does not show the result of an agent's check.
            if new.was_started() && self.run.cluster.has_agent_check(&self.plan.key).await? {
                new.was_ready.set(false);
            }
        }
        self.repeat_record().await
    }

    /// Lists a container of the wanted version, unless it has completed.
    pub(super) fn list_task(&self, container: &Container) {
        let mut history = self.job_history();
        let has_completed = history.state(container) == Some(TaskState::Completed)
            || self.service.kind != Kind::Server && container.state == State::Exited(0);
        history
            .list(container, if has_completed { TaskState::Completed } else { TaskState::Pending });
    }

    /// Whether a container of the wanted version has completed.
    pub(super) fn has_completed_task(&self) -> bool {
        self.job_history().wanted.iter().flat_map(JobVersion::completed).next().is_some()
    }

    /// Prepares the tasks for the run's last `record`.
    pub(super) fn conclude_tasks(&self, ending: Ending, record: &Deployment) {
        let world = &self.run.prepared.world;
        let started = self.tasks.iter().filter_map(Task::replica);
        for new in started {
            let is_unproven = self.job_history().is_on_probation(&new.container)
                && !new.was_ready.get()
                && !new.has_completed();
            if is_unproven || new.has_failed() && new.probation.get().is_some() {
                self.job_history().unlist(&new.container);
            }
        }
        match (ending, world.jobs.get(&record.service)) {
            (Ending::Commit, Some(_)) => self.commit_tasks(record),
            (Ending::Rollback, Some(before)) => {
                let mut history = self.job_history();
                history.roll_back(before);
                self.run.drop_outdated_tasks(&self.plan.key, &mut history.others);
            }
            (Ending::Pause, _) | (_, None) => {}
        }
    }

    fn commit_tasks(&self, record: &Deployment) {
        let finished = Vec::from_iter(self.active_tasks().filter_map(Task::replica));
        let new = finished.iter().map(|new| &new.container);
        for container in new.chain(&self.plan.settled).chain(&self.plan.standbys.kept) {
            self.list_task(container);
        }
        let mut remaining = BTreeSet::new();
        for (_, ids) in
            record.containers.iter().filter(|(node, _)| !record.replaced.contains(*node))
        {
            remaining.extend(ids);
        }
        let standbys = record.failover.iter().flat_map(|failover| &failover.standbys);
        remaining.extend(standbys.map(|standby| &standby.container));
        // A sidecar's earlier completions were for owners that are gone.
        let keeps_completed = self.service.shares.is_empty();
        let mut history = self.job_history();
        if let Some(wanted) = &mut history.wanted {
            wanted.tasks.retain(|id, task| {
                remaining.contains(id) || keeps_completed && task.state == TaskState::Completed
            });
            for task in wanted.tasks.values_mut() {
                task.on_probation = false;
            }
        }
        history.promote();
    }

    /// Whether a new container takes over from one that serves. An early exit with 0 then fails
    /// the update, or a version that only prints its usage would take the service down.
    pub(super) fn replaces_working_server(&self) -> bool {
        let mut old = self.plan.steps.iter().flat_map(|step| &step.old);
        self.service.kind == Kind::Server
            && (old.any(|old| !old.is_failing()) || self.plan.standbys.removes_running())
    }
}
