//! `overlayd down`: removes a project's containers, then its services and networks.

use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

use api::client::Client;
use api::error::Failure;
use api::text::some_of;
use api::types::{Deployment, Failover, RemoveRequest};
use compose::Stack;

use super::cluster::Cluster;
use super::fleet::Fleet;
use crate::agent::Fenced;
use crate::host::lease::with_leases;
use crate::host::{Host, SshOptions, System};
use crate::model::{Container, World};
use crate::output::{Output, all};
use crate::plan::replaced::vacated;

/// Removes a project from all hosts, and keeps its volumes. `request` names the stack's networks.
///
/// # Errors
/// A host with containers is down or unusable, or another project still uses a network.
pub async fn down(
    client: &Client,
    stack: &Stack,
    request: RemoveRequest,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    let agent = Fenced(client);
    let cluster = Cluster::through(&agent, Rc::new(System), &stack.project, output);
    with_leases(output, remove_project(&cluster, stack, request, ssh)).await
}

/// Runs [`down`] on a cluster.
pub(crate) async fn remove_project(
    cluster: &Cluster<'_>,
    stack: &Stack,
    mut request: RemoveRequest,
    ssh: &SshOptions,
) -> Result<(), Failure> {
    let output = cluster.output;
    let fleet = Fleet::connect(cluster, Some(ssh)).await?;
    if !request.dry_run {
        fleet.lock().await?;
    }
    let (world, state) = fleet.observe(cluster, Path::new("/")).await?;
    fleet.require(|node| has_containers(&world, node), output)?;
    request.services = state.services.into_iter().map(|service| service.name).collect();
    let down = world.nodes.values().filter(|node| node.inventory.is_none()).map(|node| &node.name);
    let stranded: Vec<_> = down.filter(|node| has_containers(&world, node)).collect();
    // The endpoints on a host that is down keep the networks in use.
    let existing = if stranded.is_empty() {
        cluster.retry(|| cluster.agent.networks()).await?
    } else {
        Vec::new()
    };
    request.networks.retain(|name| existing.iter().any(|it| it.name.eq_ignore_ascii_case(name)));
    let waves = stop_order(stack, &world);
    print_plan(&waves, &request, output);
    if !request.dry_run {
        for deployment in &state.deployments {
            cluster.record(&stopping(deployment)).await?;
        }
        cluster.settle().await?;
        for wave in waves {
            let removed = all(wave.into_iter().map(|container| fleet.remove(container, output)));
            let removed = removed.await;
            fleet.check_locks().and(removed)?;
        }
        // Remove the services first, so that they go even if another project uses a network.
        let services = RemoveRequest { networks: BTreeSet::new(), ..request.clone() };
        cluster.remove(&services).await?;
        cluster.report_retained().await;
        for deployment in &state.deployments {
            cluster.record(&vacated(deployment, &world)).await?;
        }
        fleet.clean().await?;
        all(fleet.hosts.iter().map(Host::remove_engine_networks)).await?;
        cluster.remove(&request).await?;
        cluster.settle().await?;
    }
    if !stranded.is_empty() {
        let message = format!(
            "{} keeps its networks, and its containers on hosts that are down or skipped: {}",
            stack.project,
            some_of(&stranded)
        );
        let hint = "run `overlayd down` again when they are back, or after `overlayd node rm`";
        return Err(Failure::new(message).hint(hint));
    }
    if !request.dry_run {
        output.answer(&format!("{} is removed. Its volumes remain.", stack.project));
    }
    Ok(())
}

/// The record that expects no container on any node, so that their removal is not reported as an
/// outage and starts no standby. It still names the nodes, in case the run is interrupted.
fn stopping(deployment: &Deployment) -> Deployment {
    let nodes = deployment.nodes.keys().map(|node| (node.clone(), 0)).collect();
    // A running standby keeps its traffic until its dependents have stopped.
    let emptied = |old| Failover { standbys: Vec::new(), updating: true, ..old };
    let failover = deployment.failover.clone().map(emptied);
    Deployment { replicas: 0, nodes, failover, ..deployment.clone() }
}

fn print_plan(waves: &[Vec<&Container>], request: &RemoveRequest, output: Output<'_>) {
    for Container { service, name, node, .. } in waves.iter().flatten() {
        output.answer(&format!("{service}: remove {name} on {node}"));
    }
    for name in &request.services {
        output.answer(&format!("- service {}_{name}", request.project));
    }
    for name in &request.networks {
        output.answer(&format!("- network {name}"));
    }
}

/// Whether the cluster's records place containers of the project on `node`.
fn has_containers(world: &World, node: &str) -> bool {
    world.deployments.values().any(|it| it.nodes.contains_key(node) || it.replaced.contains(node))
        || world.lists_standby_on(node)
        || world.backends.values().any(|nodes| nodes.contains_key(node))
}

/// Groups the containers so that each stops before those that it depends on.
fn stop_order<'a>(stack: &Stack, world: &'a World) -> Vec<Vec<&'a Container>> {
    let mut left: Vec<_> = world.all_containers().collect();
    let (startup, mut waves) = (&stack.startup, Vec::new());
    while !left.is_empty() {
        let mut needed: BTreeSet<&String> = BTreeSet::new();
        for Container { service, .. } in &left {
            needed.extend(
                startup.lifecycle.depends_on.get(service).into_iter().flat_map(|it| it.keys()),
            );
            needed.extend(startup.same_host.get(service).into_iter().flatten());
        }
        let free: Vec<_> = left.extract_if(.., |it| !needed.contains(&it.service)).collect();
        // The services of a dependency cycle stop together.
        waves.push(if free.is_empty() { std::mem::take(&mut left) } else { free });
    }
    waves
}
