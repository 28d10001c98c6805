//! The part of `overlayd node retire` that follows the moves: it removes what a project still has on
//! the drained node, such as global replicas and completed jobs.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use api::client::Client;
use api::error::Failure;
use api::types::Deployment;

use super::cluster::Cluster;
use super::fleet::Fleet;
use crate::agent::Fenced;
use crate::host::lease::with_leases;
use crate::host::{SshOptions, System};
use crate::model::{Container, MODE_LABEL, State};
use crate::output::{Output, all};
use crate::plan::disposable::Disposal;

/// Removes a project's containers, copied files and saved logs from `node`. Its volumes stay.
///
/// # Errors
/// The project is locked, the host cannot be used, or a replica that is not global still runs there.
pub async fn clear_node(
    client: &Client,
    project: &str,
    node: &str,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<(), Failure> {
    let agent = Fenced(client);
    let cluster = Cluster::through(&agent, Rc::new(System), project, output);
    with_leases(output, clear(&cluster, node, ssh)).await
}

/// Runs [`clear_node`] on a cluster.
pub(crate) async fn clear(
    cluster: &Cluster<'_>,
    node: &str,
    ssh: &SshOptions,
) -> Result<(), Failure> {
    let fleet =
        Fleet::connect_some(cluster, ssh, |other| other.is_manager() || other.name == node).await?;
    fleet.require(|other| other == node, cluster.output)?;
    let host = fleet.host(node)?;
    fleet.lock().await?;
    let (world, _) = fleet.observe(cluster, Path::new("/")).await?;
    let containers =
        Vec::from_iter(world.all_containers().filter(|container| container.node == node));
    let is_needed = |container: &Container| {
        container.state == State::Running
            && world.records_replica(container)
            && container.label(MODE_LABEL).is_some_and(|mode| mode != "global")
    };
    if let Some(needed) = containers.iter().find(|container| is_needed(container)) {
        return Err(Failure::new(format!("{} still runs on {node}", needed.replica()))
            .hint("wait for it if it is a job, and run this command again"));
    }
    if containers.iter().any(|container| container.state == State::Running) {
        cluster.await_proxies(Duration::ZERO).await?;
    }
    // The agent would recreate a listed container. `replaced` keeps the node in the record, so that
    // the command finds the project again after an interruption.
    for record in world.deployments.values().filter(|record| record.nodes.contains_key(node)) {
        cluster.record(&without_node(record, node)).await?;
    }
    cluster.settle().await?;
    host.stop_one_offs().await?;
    let disposal = Disposal { project: None, world: &world };
    all(containers.iter().map(|old| fleet.remove(old, disposal, cluster.output))).await?;
    host.clean().await?;
    host.delete_saved_logs().await?;
    host.remove_engine_networks().await
}

fn without_node(before: &Deployment, node: &str) -> Deployment {
    let mut record = before.clone();
    let count = record.nodes.remove(node).unwrap_or_default();
    record.replicas = record.replicas.saturating_sub(count);
    record.containers.remove(node);
    record.replaced.insert(node.to_owned());
    record
}
