//! The pure planner: the project and the observed cluster go in, and steps come out.
//!
//! A *replica slot* is the place of one replica on a node. `replica_slots` finds those that
//! containers hold, `placement` drops and adds replica slots, and `steps` gives each a current
//! container. Standbys hold no replica slots, and are placed afterwards. Nothing is remembered
//! between runs, so the plan after an interruption is the rest of the work.

pub(crate) mod data;
pub(crate) mod data_move;
mod data_warnings;
pub(crate) mod disposable;
pub(crate) mod eligibility;
mod groups;
mod job_outputs;
mod jobs;
#[cfg(test)]
mod laws;
mod migration;
pub(crate) mod mounts;
mod observed;
mod occupancy;
pub(crate) mod one_off;
mod order;
mod orphans;
mod outdated;
pub(crate) mod pending_move;
mod placement;
mod readers;
pub(crate) mod replaced;
mod replica_slots;
mod retention;
mod seniority;
#[cfg(test)]
mod simulation;
mod slots;
mod stale_data;
mod standbys;
mod steps;
#[cfg(test)]
mod tests;
mod text;
pub(crate) mod unclaimed;
mod writers;

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::text::some_of;

use crate::advice::Advice;
use crate::model::{Plan, Project, Scope, Service, ServicePlan, World};
use observed::Observed;
pub(crate) use text::text;

/// Plans the changes to the services in `scope`, which must be sealed.
pub(crate) fn plan(project: &Project, world: &World, scope: &Scope) -> Result<Plan, Failure> {
    check_hosts_differ(world)?;
    let selected = selected(project, world, scope)?;
    let observe = |service| stale_data::avoid(Observed::new(service, world, scope, &selected));
    let waves: Vec<Vec<_>> =
        waves(project)?.into_iter().map(|wave| wave.into_iter().map(observe).collect()).collect();
    let services: Vec<_> = waves.iter().flatten().collect();
    let mut plan = Plan::default();
    orphans::plan(project, world, scope, &services, &mut plan)?;
    let mut changing = services.iter().filter(|service| service.is_selected && !scope.local_only);
    changing.try_for_each(|observed| writers::check(project, observed))?;
    for observed in services.iter().filter(|observed| observed.is_selected) {
        stale_data::check(observed, &services)?;
    }
    let mut assignments = if scope.local_only {
        placement::place_locally(&services)?
    } else {
        placement::place(&services, &mut plan)
            .map_err(|failure| stale_data::explain(failure, &services))?
    };
    readers::check(&services, &assignments)?;
    let mut completed = jobs::settle(&services, &mut assignments, &mut plan);
    let mut standbys = if scope.local_only {
        BTreeMap::new()
    } else {
        standbys::place(&services, &assignments, &mut plan)
    };
    for wave in &waves {
        let wave = wave.iter().filter(|observed| observed.is_selected);
        let planned = wave.map(|observed| {
            let standbys = standbys.remove(observed.key).unwrap_or_default();
            let completed = completed.remove(observed.key).unwrap_or_default();
            let replicas = &assignments[observed.key];
            let mut planned = steps::plan(project, observed, replicas, &completed, standbys);
            migration::inherit_volumes(observed, &mut planned);
            if completed.is_empty() {
                data_warnings::report(observed, replicas, &planned, &mut plan);
            } else {
                plan.warnings
                    .extend(data_warnings::dropped_job_volumes(observed, replicas, &completed));
            }
            job_outputs::report(observed, &planned, &services, &assignments, &mut plan);
            migration::report(observed, &planned, &mut plan);
            unclaimed::report(observed, &planned, &mut plan);
            placement::report_lost_volumes(observed, &planned, &mut plan);
            planned
        });
        let planned = planned.collect();
        plan.waves.push(planned);
    }
    for of in services.iter().filter(|observed| observed.is_selected) {
        let mut nodes = assignments[of.key].iter().map(|replica| replica.node);
        if nodes.any(|node| !of.is_down(node) && !of.is_drained(node)) {
            plan.available.extend(of.service.record.clone());
        }
        plan.notices.extend(data::sharing_notice(of, &assignments[of.key]));
    }
    plan.waves.retain(|wave| !wave.is_empty());
    plan.waves.iter().flatten().try_for_each(|owner| check_sidecars(owner, &services))?;
    Ok(plan)
}

/// The services that `scope` selects.
pub(crate) fn selected(
    project: &Project,
    world: &World,
    scope: &Scope,
) -> Result<BTreeSet<String>, Failure> {
    let known = some_of(&Vec::from_iter(project.services.keys()));
    if let Some(key) = scope.services.iter().find(|key| !project.services.contains_key(*key)) {
        return Err(if project.defined.contains(key) {
            Failure::new(format!("service {key} is inactive or has no image"))
                .hint(Advice::for_dialect(project.dialect).activate)
        } else {
            Failure::new(format!("the Compose files define no service {key}"))
                .hint(format!("choose from {known}"))
        });
    }
    if scope.is_exact || !scope.services.is_empty() {
        return Ok(scope.services.clone());
    }
    let mut keys: BTreeSet<_> = project.services.keys().cloned().collect();
    if scope.local_only {
        let here = || observed::containers(world).filter(|container| container.node == world.local);
        keys.retain(|key| here().any(|container| container.service == *key));
        if keys.is_empty() {
            return Err(Failure::new(format!("{} has no containers on this host", project.name))
                .hint(format!("name the services to start here; the files have {known}")));
        }
    }
    Ok(keys)
}

/// Whether the project has or may get containers or data on `node`.
pub(crate) fn concerns(project: &Project, world: &World, node: &str) -> bool {
    let mut records = world.deployments.values();
    project
        .services
        .values()
        .any(|service| eligibility::nodes(&service.deploy, world).contains(node))
        || records.any(|record| record.nodes.contains_key(node) || record.data.contains_key(node))
        || world.backends.values().any(|nodes| nodes.contains_key(node))
        || world.lists_standby_on(node)
        || world.pins.values().any(|pin| pin == node)
}

/// Sorts the services so that each depends only on those of earlier waves.
fn waves(project: &Project) -> Result<Vec<Vec<&Service>>, Failure> {
    let mut waves = Vec::new();
    let mut pending: Vec<_> = project.services.values().collect();
    while !pending.is_empty() {
        let keys: BTreeSet<_> = pending.iter().copied().map(|service| &service.key).collect();
        let (waiting, ready): (Vec<_>, Vec<_>) = pending.into_iter().partition(|service| {
            service.depends_on.keys().chain(&service.shares).any(|other| keys.contains(other))
        });
        if ready.is_empty() {
            let keys = some_of(&Vec::from_iter(keys));
            return Err(Failure::new(format!("the dependencies of {keys} form a cycle"))
                .hint("remove one of their `depends_on` entries"));
        }
        waves.push(ready);
        pending = waiting;
    }
    Ok(waves)
}

/// Refuses to stop a container whose namespaces or volumes an unselected service uses.
fn check_sidecars(owner: &ServicePlan, services: &[&Observed<'_>]) -> Result<(), Failure> {
    let leaving = || owner.steps.iter().filter_map(|step| step.old.as_ref());
    let mut others = services
        .iter()
        .filter(|observed| !observed.is_selected)
        .flat_map(|observed| &observed.containers);
    match others.find(|container| {
        replica_slots::runs(container) && leaving().any(|old| container.shares.contains(&old.id))
    }) {
        None => Ok(()),
        Some(sidecar) => {
            let owner = &owner.key;
            let sidecar = &sidecar.service;
            Err(Failure::new(format!("cannot replace {owner} without {sidecar}"))
                .because_of(format!("{sidecar} uses the namespaces or volumes of {owner}"))
                .hint(format!("add {sidecar} to the command")))
        }
    }
}

/// Refuses a container that two nodes report, because the plan would remove it as a surplus copy.
fn check_hosts_differ(world: &World) -> Result<(), Failure> {
    let mut nodes = BTreeMap::new();
    for container in world.all_containers() {
        let node = &container.node;
        if let Some(other) = nodes.insert(&container.id, node) {
            let name = container.replica();
            return Err(Failure::new(format!(
                "{other} and {node} report the same container {name}"
            ))
            .because_of("both connections reach one Docker engine, or one host is a clone")
            .hint("correct the address with --ssh-host, or remove the container on the clone"));
        }
    }
    Ok(())
}
