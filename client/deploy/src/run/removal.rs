//! `overlayd service rm` on a Swarm stack: removes services with their containers.
//!
//! It needs no plan, so it also works while other services are broken or half updated. A release
//! without the services is saved first, so that no later command creates them again.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::UNIX_EPOCH;

use api::client::Client;
use api::error::Failure;
use api::text::{comma_separated, some_of};
use api::types::{Deployment, Project as ProjectRecord, ReleaseId, RemoveRequest, RunOperation};

use super::cluster::Cluster;
use super::down::{print_deleted_volumes, stopping};
use super::fleet::Fleet;
use super::journal::{Intent, Journal};
use super::prepared::Prepared;
use super::store::ReleaseStore;
use super::{saving, unclaimed};
use crate::agent::Fenced;
use crate::host::lease::with_leases;
use crate::host::{SshOptions, System};
use crate::model::{Project, ServiceName, World, commit_versions, keep_completions, random_hex};
use crate::output::{Output, all, wrap};
use crate::plan::disposable::Disposal;
use crate::plan::replaced::{has_containers, vacated};
use crate::release::{self, Manifest, runs};

/// Removes services of a project from all hosts, and keeps their volumes and networks.
///
/// # Errors
/// The current release cannot be read, or a host with containers of the services is down.
pub async fn remove_services(
    client: &Client,
    project: &str,
    keys: &BTreeSet<String>,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    let agent = Fenced(client);
    let cluster = Cluster::through(&agent, Rc::new(System), project, output);
    let names = keys.iter().map(|key| ServiceName::new(key)).collect();
    with_leases(output, remove(&cluster, &names, ssh)).await
}

/// Runs [`remove_services`] on a cluster.
pub(crate) async fn remove(
    cluster: &Cluster<'_>,
    names: &BTreeSet<ServiceName>,
    ssh: &SshOptions,
) -> Result<(), Failure> {
    let journal = Journal::begin(cluster, RunOperation::Update).await;
    let result = Box::pin(execute(cluster, names, ssh, &journal)).await;
    journal.close(cluster).await;
    result
}

async fn execute(
    cluster: &Cluster<'_>,
    names: &BTreeSet<ServiceName>,
    ssh: &SshOptions,
    journal: &Journal,
) -> Result<(), Failure> {
    let prepared = prepare(cluster, ssh).await?;
    let Prepared { fleet, world, record: old, .. } = &prepared;
    let is_needed = |node: &str| names.iter().any(|name| has_containers(world, name, node));
    fleet.require(is_needed, cluster.output)?;

    let releases = stage_release(&prepared, names).await?;
    let staged = releases.last().filter(|id| !old.releases.contains(id));
    let intent = Intent {
        author: fleet.login(),
        target: releases.last().map(|id| id.number),
        unfinished_release: staged.map(|id| id.digest.clone()),
        stays_unfinished: runs::edit_stays_unfinished(prepared.runs(), &old.releases, &releases),
        history: prepared.history.clone(),
        releases: old.releases.clone(),
    };
    journal.start(cluster, intent).await?;
    let record = ProjectRecord { releases, ..old.clone() };
    saving::commit(cluster, &prepared, &record).await?;

    let unfinished = format!("the removal of {} is unfinished", comma_separated(names));
    remove_from_hosts(cluster, &prepared, names).await.map_err(|cause| {
        wrap(unfinished.clone(), cause, "correct the cause, and run the command again")
    })?;
    let stranded = world.nodes.keys().filter(|node| world.is_down(node) && is_needed(node));
    let stranded = Vec::from_iter(stranded);
    if !stranded.is_empty() {
        let hosts = some_of(&stranded);
        return Err(Failure::new(unfinished)
            .because_of(format!("containers may run on hosts that are down or skipped: {hosts}"))
            .hint("run this command again when they are back"));
    }
    journal.succeed(cluster, &record.releases).await
}

async fn prepare(cluster: &Cluster<'_>, ssh: &SshOptions) -> Result<Prepared, Failure> {
    let fleet = Fleet::connect(cluster, Some(ssh)).await?;
    fleet.lock().await?;
    let (world, state) = fleet.observe(cluster, Path::new("/")).await?;
    let name = cluster.project.to_owned();
    Ok(Prepared {
        saves: !state.releases.is_empty(),
        record: ProjectRecord { name, dialect: state.dialect, releases: state.releases },
        history: state.history.unwrap_or_default(),
        ..Prepared::without_plan(fleet, Project::default(), world, state.services)
    })
}

/// Writes the current release without the services. Returns the project's releases with that one.
async fn stage_release(
    prepared: &Prepared,
    names: &BTreeSet<ServiceName>,
) -> Result<Vec<ReleaseId>, Failure> {
    let ProjectRecord { name: project, releases: known, .. } = &prepared.record;
    let Some(current) = known.last() else { return Ok(Vec::new()) };
    let store = ReleaseStore(&prepared.fleet);
    let mut release = store.release(current).await.map_err(|failure| {
        failure.hint("remove the service from the file, and run `overlayd stack deploy --prune`")
    })?;
    let reduced = release::without_services(&release.manifest, names, project);
    if reduced.deploys_same_as(&release.manifest) {
        return Ok(known.clone());
    }
    let cannot = |error: io::Error| {
        Failure::new(format!("cannot save a release of {project}")).because(&error)
    };
    release.manifest = Manifest {
        salt: random_hex::<16>().map_err(cannot)?,
        number: current.number.saturating_add(1),
        created_unix_seconds: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
        author: prepared.fleet.login(),
        description: format!("remove {}", comma_separated(names)),
        restores: None,
        ..reduced
    };
    let (id, file) = release.encode().map_err(cannot)?;
    store.add(&id, &file).await?;
    let earlier = known.iter().zip(store.manifests(known).await).collect();
    let mut releases = release::retained_with(&release.manifest, earlier, prepared.last_finished());
    releases.push(id);
    Ok(releases)
}

/// The definitions go after the containers, which would otherwise lose their restrictions.
async fn remove_from_hosts(
    cluster: &Cluster<'_>,
    Prepared { fleet, world, saved, .. }: &Prepared,
    names: &BTreeSet<ServiceName>,
) -> Result<(), Failure> {
    let is_removed = |key: &str| names.contains(&ServiceName::new(key));
    let records = names.iter().filter_map(|name| world.deployments.get(name));
    let mut records = Vec::from_iter(records.cloned());
    for record in &mut records {
        // A job runs again in the next deployment, but not in a rollback.
        keep_completions(&mut record.job_versions);
        commit_versions(&mut record.job_versions);
        cluster.record(&stopping(record)).await?;
    }
    cluster.settle().await?;

    let disposal = Disposal { project: None, world };
    let containers = world.all_containers().filter(|container| is_removed(&container.service));
    let containers = Vec::from_iter(containers);
    for container in &containers {
        print_deleted_volumes(container, disposal, cluster.output);
    }
    unclaimed::record(cluster, &containers, disposal).await?;
    let removed =
        all(containers.into_iter().map(|old| fleet.remove(old, disposal, cluster.output))).await;
    fleet.check_locks().and(removed)?;
    fleet.clean().await?;

    let defined = saved.iter().map(|definition| definition.name.clone());
    let request = RemoveRequest {
        project: cluster.project.to_owned(),
        services: defined.filter(|name| is_removed(name)).collect(),
        ..RemoveRequest::default()
    };
    if !request.services.is_empty() {
        cluster.remove(&request).await?;
        cluster.report_retained().await;
    }
    for record in &records {
        cluster.record(&final_record(record, world)).await?;
    }
    cluster.settle().await
}

/// A service stays listed while a host that is down has its containers, so that the command can be
/// repeated.
fn final_record(before: &Deployment, world: &World) -> Deployment {
    let down = world.nodes.keys().filter(|node| world.is_down(node));
    let stranded = down.filter(|node| has_containers(world, &before.service, node));
    Deployment { nodes: stranded.map(|node| (node.clone(), 0)).collect(), ..vacated(before, world) }
}
