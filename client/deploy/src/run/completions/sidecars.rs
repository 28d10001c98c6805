//! Forgets a sidecar's tasks before its owner changes.
//!
//! A task does not name the containers whose namespaces or volumes it has prepared. Its completion
//! must therefore leave the record before a new owner enters it, even if the run is then killed.

use api::error::Failure;
use api::types::{Deployment, JobVersion};

use crate::model::New;
use crate::run::context::Run;
use crate::run::prepared::Prepared;

impl Run<'_> {
    /// Drops the outdated tasks of all sidecars, including those that the run does not select.
    pub(in crate::run) async fn forget_sidecar_tasks(&self) -> Result<(), Failure> {
        for (name, history) in self.jobs.borrow_mut().iter_mut() {
            self.drop_outdated_tasks(name, history.wanted.as_mut_slice());
            self.drop_outdated_tasks(name, &mut history.others);
        }
        for (name, stored) in &self.prepared.world.deployments {
            if let Some(record) = self.saved_record(name).filter(|record| record != stored) {
                self.cluster.record(&record).await?;
            }
        }
        Ok(())
    }

    /// A service's record from before the run, without its outdated tasks.
    pub(in crate::run) fn saved_record(&self, key: &str) -> Option<Deployment> {
        let mut record = self.prepared.world.deployments.get(key)?.clone();
        self.drop_outdated_tasks(key, &mut record.job_versions);
        Some(record)
    }

    /// Drops a sidecar's tasks on the nodes on which it gets a new owner. If the files do not name
    /// its owners, any service may be one.
    pub(in crate::run) fn drop_outdated_tasks(&self, key: &str, versions: &mut [JobVersion]) {
        if !versions.iter().any(|version| version.sidecar) {
            return;
        }
        let Prepared { world, project, plan, .. } = self.prepared;
        let service = project.services.values().find(|own| own.key.eq_ignore_ascii_case(key));
        let owners = service.map(|service| &service.shares).filter(|owners| !owners.is_empty());
        let planned = plan.waves.iter().flatten();
        let mut nodes = Vec::new();
        for owner in planned.filter(|planned| owners.is_none_or(|keys| keys.contains(&planned.key)))
        {
            let awaited = owner.steps.iter().filter_map(|step| match &step.new {
                Some(New::Existing(container)) => Some(&**container),
                _ => None,
            });
            let existing = awaited.chain(&owner.settled);
            let unrecorded = existing.filter(|container| !world.records_replica(container));
            nodes.extend(unrecorded.map(|container| &container.node));
            nodes.extend(owner.creations());
        }
        for version in versions.iter_mut().filter(|version| version.sidecar) {
            version.tasks.retain(|_, task| task.node.iter().all(|node| !nodes.contains(&node)));
        }
    }
}
