//! `overlayd down` and `stack rm`: remove a project's releases, containers, services and networks.

use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

use api::client::Client;
use api::compose::PROJECT;
use api::error::Failure;
use api::text::some_of;
use api::types::{Deployment, Dialect, Failover, Network, Project, RemoveRequest};
use compose::{Stack, Startup};

use super::cluster::Cluster;
use super::fleet::Fleet;
use super::images::release_others;
use super::store::ReleaseStore;
use super::swarm::preserve::discard_values;
use super::{journal, leftovers, unclaimed};
use crate::agent::Fenced;
use crate::host::lease::with_leases;
use crate::host::{Host, SshOptions, System};
use crate::model::{Container, World};
use crate::output::{Output, all, combine};
use crate::plan::disposable::Disposal;
use crate::plan::replaced::{has_containers, is_stranded, vacated};

/// Removes a project from all hosts, and keeps its volumes. `request` names the stack's networks.
/// Without a `stack`, all networks that the project has created are removed.
///
/// # Errors
/// A host with containers is down or unusable, a host may keep releases or copied files, or another
/// project still uses a network.
pub async fn down(
    client: &Client,
    stack: Option<&Stack>,
    request: RemoveRequest,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    let agent = Fenced(client);
    let project = request.project.clone();
    let cluster = Cluster::through(&agent, Rc::new(System), &project, output);
    with_leases(output, remove_project(&cluster, stack, request, ssh)).await
}

/// Runs [`down`] on a cluster.
pub(crate) async fn remove_project(
    cluster: &Cluster<'_>,
    stack: Option<&Stack>,
    request: RemoveRequest,
    ssh: &SshOptions,
) -> Result<(), Failure> {
    let mut failures = Vec::new();
    let removed = Box::pin(remove_all(cluster, stack, request, ssh, &mut failures)).await;
    // A rerun no longer finds these leftovers, so a later error must not hide them.
    failures.extend(removed.err());
    combine(failures)
}

/// Removes the project, and adds what may stay on the hosts to `failures`.
async fn remove_all(
    cluster: &Cluster<'_>,
    stack: Option<&Stack>,
    mut request: RemoveRequest,
    ssh: &SshOptions,
    failures: &mut Vec<Failure>,
) -> Result<(), Failure> {
    let output = cluster.output;
    let fleet = Fleet::connect(cluster, Some(ssh)).await?;
    if !request.dry_run {
        fleet.lock().await?;
    }
    let (world, mut state) = fleet.observe(cluster, Path::new("/")).await?;
    // The jobs run again in the next deployment.
    state.deployments.iter_mut().for_each(|deployment| deployment.job_versions.clear());
    fleet.require(|node| has_any_containers(&world, node), output)?;
    let may_have_state = |host: &&Host| host.is_manager || has_any_containers(&world, &host.name);
    let state_hosts = Vec::from_iter(fleet.hosts.iter().filter(may_have_state));
    leftovers::check_directories(&state_hosts)?;
    request.services = state.services.into_iter().map(|service| service.name).collect();
    let down = world.nodes.values().filter(|node| node.inventory.is_none()).map(|node| &node.name);
    let stranded: Vec<_> = down.filter(|node| has_any_containers(&world, node)).collect();
    // The endpoints on a host that is down keep the networks in use.
    let existing = if stranded.is_empty() {
        cluster.retry(|| cluster.agent.networks()).await?
    } else {
        Vec::new()
    };
    request
        .networks
        .retain(|name| existing.iter().any(|network| network.name.eq_ignore_ascii_case(name)));
    let mut record =
        Project { name: request.project.clone(), dialect: state.dialect, releases: state.releases };
    let (dockerless, absent_managers): (Vec<_>, Vec<_>) = ReleaseStore(&fleet)
        .absent_managers()
        .into_iter()
        .partition(|manager| fleet.dockerless.contains(*manager));
    if !record.releases.is_empty() && !dockerless.is_empty() {
        output.notice(&format!(
            "if Docker has ever run on {}, the saved releases may stay there; to delete them, start \
             it and run this command again",
            some_of(&dockerless)
        ));
    }
    let keeps_releases = !record.releases.is_empty() && !absent_managers.is_empty();
    let holders = if keeps_releases { &absent_managers[..] } else { &[] };
    for deployment in &mut state.deployments {
        mark_leftovers(deployment, holders, &world);
    }
    let waves = match stack {
        Some(stack) => stop_order(&stack.startup, &world),
        None => {
            let is_own = |network: &Network| network.labels.get(PROJECT) == Some(&record.name);
            request.networks.extend(existing.into_iter().filter(is_own).map(|own| own.name));
            stop_order(&saved_startup(&fleet, &record).await.unwrap_or_default(), &world)
        }
    };
    let is_empty = waves.is_empty() && request.services.is_empty() && request.networks.is_empty();
    let disposal = Disposal { project: None, world: &world };
    print_plan(&waves, &request, disposal, output);
    if !request.dry_run {
        let runs = state.history.as_ref().map_or(&[][..], |history| &history.runs);
        failures.extend(leftovers::denied_directories(&fleet, &state_hosts, runs));
        let had_release = !record.releases.is_empty();
        // Without the releases, only the marks show which managers keep them.
        for deployment in state.deployments.iter().filter(|_| keeps_releases) {
            cluster.record(deployment).await?;
        }
        // The releases go first, so that no command deploys a project that is half removed.
        if let Some(current) = std::mem::take(&mut record.releases).last() {
            cluster.record_project(&record).await?;
            failures.extend(leftovers::hidden_releases(&fleet, current, runs).await);
        }
        if let Some(history) = state.history.filter(|history| !history.runs.is_empty()) {
            journal::update(cluster, history, |history| {
                history.runs.clear();
                history.unfinished_moves.clear();
            })
            .await?;
        }
        for deployment in &state.deployments {
            cluster.record(&stopping(deployment)).await?;
        }
        cluster.settle().await?;
        all(fleet.hosts.iter().map(Host::stop_one_offs)).await?;
        unclaimed::record(cluster, &waves.concat(), disposal).await?;
        for wave in waves {
            let removed =
                all(wave.into_iter().map(|container| fleet.remove(container, disposal, output)));
            let removed = removed.await;
            fleet.check_locks().and(removed)?;
        }
        failures.extend(Box::pin(leftovers::clean_foreign_files(&fleet, &world)).await);
        // Remove the services first, so that they go even if another project uses a network.
        let services = RemoveRequest { networks: BTreeSet::new(), ..request.clone() };
        cluster.remove(&services).await?;
        cluster.report_retained().await;
        for deployment in &state.deployments {
            cluster.record(&vacated(deployment, &world)).await?;
        }
        fleet.clean().await?;
        ReleaseStore(&fleet).retain(|_| false).await?;
        Box::pin(discard_values(&fleet, had_release, output)).await?;
        if let Err(failure) = release_others(&fleet, &[]).await {
            output.explain(&format!("warning: {failure}; `overlayd image prune` removes them"));
        }
        all(fleet.hosts.iter().map(Host::delete_job_keys)).await?;
        all(fleet.hosts.iter().map(Host::delete_saved_logs)).await?;
        all(fleet.hosts.iter().map(Host::remove_engine_networks)).await?;
        cluster.remove(&request).await?;
        if record.dialect != Dialect::default() && stranded.is_empty() {
            cluster.record_project(&Project { dialect: Dialect::default(), ..record }).await?;
        }
        cluster.settle().await?;
    }
    if !stranded.is_empty() {
        let message = format!(
            "{} is only partly removed, because it has containers or files on hosts that are down \
             or skipped: {}",
            cluster.project,
            some_of(&stranded)
        );
        let hint = "run this command again when they are back, or after `overlayd node rm`";
        failures.push(Failure::new(message).hint(hint));
    } else if keeps_releases {
        failures.push(releases_stay(cluster.project, &absent_managers));
    }
    combine(std::mem::take(failures))?;
    if is_empty && stack.is_none() {
        output.explain(&format!("Nothing found in stack: {}", cluster.project));
    } else if !request.dry_run {
        let has_deleted = world.all_containers().any(|old| !disposal.describe(old).is_empty());
        let volumes = if has_deleted { "other volumes" } else { "volumes" };
        output.answer(&format!("{} is removed. Its {volumes} remain.", cluster.project));
    }
    Ok(())
}

/// The dependencies of the current release's services.
async fn saved_startup(fleet: &Fleet, record: &Project) -> Option<Startup> {
    let manifest = ReleaseStore(fleet).manifest(record.releases.last()?).await.ok()?;
    Some(manifest.stack(&record.name).ok()?.startup)
}

fn releases_stay(project: &str, managers: &[&str]) -> Failure {
    let managers = some_of(managers);
    Failure::new(format!("the saved releases of {project} and their secrets stay on {managers}"))
        .because_of("a manager that cannot be reached keeps its copies")
        .hint(format!(
            "run `overlayd stack rm {project}` when it is back, unless you deploy the stack again"
        ))
}

/// Marks the down nodes that keep a standby, and the `managers` that keep releases, as replaced. The
/// removal erases their other traces, and must fail again until it has reached them.
fn mark_leftovers(record: &mut Deployment, managers: &[&str], world: &World) {
    let standbys = world.listed_standbys(&record.service).iter().map(|standby| &*standby.node);
    for node in standbys.chain(managers.iter().copied()) {
        let has_replicas = record.nodes.contains_key(node) || is_stranded(record, world, node);
        if world.is_down(node) && !has_replicas {
            record.replaced.insert(node.to_owned());
        }
    }
}

/// The record that expects no container on any node, so that their removal is not reported as an
/// outage and starts no standby. It still names the nodes, in case the run is interrupted.
pub(super) fn stopping(deployment: &Deployment) -> Deployment {
    let nodes = deployment.nodes.keys().map(|node| (node.clone(), 0)).collect();
    // A running standby keeps its traffic until its dependents have stopped.
    let emptied = |old| Failover { standbys: Vec::new(), updating: true, ..old };
    let failover = deployment.failover.clone().map(emptied);
    Deployment { replicas: 0, nodes, failover, ..deployment.clone() }
}

fn print_plan(
    waves: &[Vec<&Container>],
    request: &RemoveRequest,
    disposal: Disposal<'_>,
    output: Output<'_>,
) {
    for container @ Container { service, node, .. } in waves.iter().flatten() {
        output.answer(&format!("{service}: remove {} on {node}", container.replica()));
        print_deleted_volumes(container, disposal, output);
    }
    for name in &request.services {
        output.answer(&format!("- service {}_{name}", request.project));
    }
    for name in &request.networks {
        output.answer(&format!("- network {name}"));
    }
}

/// Names the volumes that are deleted with `container`.
pub(super) fn print_deleted_volumes(
    container: &Container,
    disposal: Disposal<'_>,
    output: Output<'_>,
) {
    for line in disposal.describe(container) {
        output.answer(&format!("{}: {line}", container.service));
    }
}

/// Whether the cluster's records place containers of the project on `node`.
fn has_any_containers(world: &World, node: &str) -> bool {
    let mut names = world.deployments.keys().chain(world.backends.keys());
    names.any(|name| has_containers(world, name, node))
}

/// Groups the containers so that each stops before those that it depends on.
fn stop_order<'a>(startup: &Startup, world: &'a World) -> Vec<Vec<&'a Container>> {
    let mut left: Vec<_> = world.all_containers().collect();
    let mut waves = Vec::new();
    while !left.is_empty() {
        let mut needed: BTreeSet<&String> = BTreeSet::new();
        for Container { service, .. } in &left {
            needed.extend(
                startup
                    .lifecycle
                    .depends_on
                    .get(service)
                    .into_iter()
                    .flat_map(|dependencies| dependencies.keys()),
            );
            needed.extend(startup.same_host.get(service).into_iter().flatten());
        }
        let free: Vec<_> =
            left.extract_if(.., |container| !needed.contains(&container.service)).collect();
        // The services of a dependency cycle stop together.
        waves.push(if free.is_empty() { std::mem::take(&mut left) } else { free });
    }
    waves
}
