//! Makes a service of a Swarm file wait for the jobs in its `depends_on`.
//!
//! Swarm ignores that key, so files also name servers there, some with a job's restart policy. A
//! service without a job mode is therefore awaited only if its deployed version has completed.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::types::{Dialect, JobStage};
use compose::Document;

use crate::model::{Kind, Plan, Project, Service, State, World};

const COMPLETED: &str = "service_completed_successfully";
const CYCLE: &str = "because the two would wait for each other";

/// Adds the dependencies on the jobs that the run deploys.
pub(super) fn link(
    project: &mut Project,
    document: &Document,
    world: &World,
    selected: &BTreeSet<String>,
) {
    let edges = selected.iter().flat_map(|key| document.awaited(key).map(move |to| (key, to)));
    let (to_jobs, to_servers): (Vec<_>, Vec<_>) = edges
        .filter(|(_, to)| selected.contains(*to))
        .partition(|(_, to)| is_job(&project.services[*to], world));
    for (key, job) in to_jobs {
        if waits_for(project, job, key) {
            project.notices.push(format!("{key} does not wait for {job}, {CYCLE}"));
        } else {
            dependencies(project, key).insert(job.to_owned(), COMPLETED);
        }
    }
    for (key, server) in to_servers {
        if project.services[key].kind == Kind::Server {
            project.notices.push(format!(
                "{key} does not wait for {server}, which is not known to be a job; \
                 `mode: replicated-job` marks one"
            ));
        } else if !project.services[server].depends_on.is_empty() {
            start_before(project, world, server, key);
        }
    }
    let all = project.services.values().flat_map(|service| &service.depends_on);
    let awaited = all.filter(|(_, condition)| **condition == COMPLETED).map(|(job, _)| job.clone());
    let awaited = BTreeSet::from_iter(awaited);
    for service in project.services.values_mut().filter(|_| project.dialect == Dialect::Swarm) {
        service.is_awaited = awaited.contains(&service.key);
    }
}

/// Keeps a job from waiting in vain for a server that would start after it.
fn start_before(project: &mut Project, world: &World, server: &str, job: &str) {
    let mut own = world.all_containers().filter(|own| own.service == server);
    if !waits_for(project, server, job) {
        dependencies(project, job).insert(server.to_owned(), "service_started");
    } else if server != job && !own.any(|own| own.state == State::Running) {
        dependencies(project, server).clear();
        project.notices.push(format!("{server} does not wait for {job}, {CYCLE}"));
    }
}

fn is_job(service: &Service, world: &World) -> bool {
    if service.kind != Kind::MayExit {
        return service.kind == Kind::Job;
    }
    let own = || world.all_containers().filter(|own| own.service == service.key);
    let history = world.jobs.get(&service.key).into_iter();
    let mut versions = history.flat_map(|history| history.wanted.iter().chain(&history.others));
    match versions.find(|version| version.stage == JobStage::Deployed) {
        Some(deployed) => {
            let mut running = own().filter(|own| own.state == State::Running);
            deployed.completed().next().is_some()
                && !running.any(|own| deployed.tasks.keys().any(|id| own.id.starts_with(id)))
        }
        None => own().next().is_some() && own().all(|own| own.state == State::Exited(0)),
    }
}

/// Fails if a service would be replaced although its job cannot run.
pub(super) fn check(project: &Project, world: &World, plan: &Plan) -> Result<(), Failure> {
    let planned = || plan.waves.iter().flatten();
    for job in planned().filter(|job| project.services[&job.key].is_awaited) {
        let wanted = world.jobs.get(&job.after.service).and_then(|history| history.wanted.as_ref());
        let is_done = wanted.is_some_and(|version| version.completed().next().is_some());
        let has_container =
            !job.settled.is_empty() || job.steps.iter().any(|step| step.new.is_some());
        if is_done || has_container || project.services[&job.key].deploy.replicas == 0 {
            continue;
        }
        for dependent in planned().filter(|dependent| !dependent.steps.is_empty()) {
            let service = &project.services[&dependent.key];
            let mut old = world.all_containers().filter(|old| old.service == service.key);
            if service.depends_on.contains_key(&job.key)
                && old.any(|old| old.version.as_ref() != Some(&service.version))
            {
                let message = format!(
                    "{} depends on {}, which cannot run, so nothing was changed",
                    service.key, job.key
                );
                let failure =
                    Failure::new(message).hint("bring its host back, or change `depends_on`");
                return Err(plan.blocked.iter().fold(failure, Failure::because_of));
            }
        }
    }
    Ok(())
}

fn dependencies<'a>(project: &'a mut Project, key: &str) -> &'a mut BTreeMap<String, &'static str> {
    &mut project.services.get_mut(key).expect("the service is selected").depends_on
}

/// Whether `from` is `to`, or depends on it through any services.
fn waits_for(project: &Project, from: &str, to: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![from];
    while let Some(key) = pending.pop() {
        if seen.insert(key) {
            pending.extend(project.services[key].depends_on.keys().map(String::as_str));
        }
    }
    seen.contains(to)
}
