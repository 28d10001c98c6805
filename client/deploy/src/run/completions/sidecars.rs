//! Forgets a sidecar's tasks before its owner changes.
//!
//! A task does not name the containers whose namespaces or volumes it has prepared. Its completion
//! must therefore leave the record before a new owner enters it, even if the run is then killed.

use api::error::Failure;
use api::types::JobVersion;

use crate::model::{New, Service};
use crate::run::context::Run;

impl Run<'_> {
    /// Drops the outdated tasks of all sidecars, including those that the run does not select.
    pub(in crate::run) async fn forget_sidecar_tasks(&self) -> Result<(), Failure> {
        let services = self.prepared.project.services.values();
        for sidecar in services.filter(|service| !service.shares.is_empty()) {
            let name = sidecar.key.to_lowercase();
            if let Some(history) = self.jobs.borrow_mut().get_mut(&name) {
                self.drop_outdated_tasks(sidecar, history.wanted.as_mut_slice());
                self.drop_outdated_tasks(sidecar, &mut history.others);
            }
            let Some(saved) = self.prepared.world.deployments.get(&name) else { continue };
            let mut record = saved.clone();
            self.drop_outdated_tasks(sidecar, &mut record.job_versions);
            if record != *saved {
                self.cluster.record(&record).await?;
            }
        }
        Ok(())
    }

    /// Drops the tasks on the nodes on which `sidecar` gets a new owner.
    pub(in crate::run) fn drop_outdated_tasks(
        &self,
        sidecar: &Service,
        versions: &mut [JobVersion],
    ) {
        let world = &self.prepared.world;
        let planned = self.prepared.plan.waves.iter().flatten();
        let mut nodes = Vec::new();
        for owner in planned.filter(|planned| sidecar.shares.contains(&planned.key)) {
            let awaited = owner.steps.iter().filter_map(|step| match &step.new {
                Some(New::Existing(container)) => Some(&**container),
                _ => None,
            });
            let existing = awaited.chain(&owner.settled);
            let unrecorded = existing.filter(|container| !world.records_replica(container));
            nodes.extend(unrecorded.map(|container| &container.node));
            nodes.extend(owner.creations());
        }
        for version in versions {
            version.tasks.retain(|_, task| task.node.iter().all(|node| !nodes.contains(&node)));
        }
    }
}
