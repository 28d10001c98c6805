//! Records the completion of jobs as agents do, and checks that no plan repeats one.

use api::types::{JobVersion, TaskState};

use crate::model::{JobHistory, Kind, Service, ServicePlan, State, commit_versions};
use crate::plan::simulation::Cluster;

/// Lists the containers that have completed the wanted version of each job.
pub(super) fn record(cluster: &mut Cluster, has_finished: bool) {
    for job in cluster.project.services.values().filter(|service| service.kind != Kind::Server) {
        let recorded = cluster.world.jobs.remove(&job.key).unwrap_or_default().versions();
        let wanted = JobVersion { id: job.version.clone(), ..JobVersion::default() };
        let mut history = JobHistory::open(recorded, wanted.clone(), false);
        for container in cluster.world.all_containers() {
            if container.service == job.key
                && container.version.as_ref() == Some(&job.version)
                && container.state == State::Exited(0)
            {
                history.list(container, TaskState::Completed);
            }
        }
        if has_finished {
            history.promote();
            let mut versions = history.versions();
            commit_versions(&mut versions);
            history = JobHistory::open(versions, wanted, false);
        }
        cluster.world.jobs.insert(&job.key, history);
    }
}

/// The number of replicas that have yet to complete.
pub(super) fn unfinished(cluster: &Cluster, job: &Service) -> usize {
    let completed = cluster.world.jobs[&job.key].wanted.iter().flat_map(JobVersion::completed);
    (job.deploy.replicas as usize).saturating_sub(completed.count())
}

pub(super) fn assert_none_repeats(cluster: &Cluster, planned: &ServicePlan) {
    let service = &cluster.project.services[&planned.key];
    if service.kind != Kind::Server {
        let starts = planned.steps.iter().filter(|step| step.new.is_some()).count();
        assert!(starts <= unfinished(cluster, service), "a job repeats: {:?}", planned.steps);
    }
}
