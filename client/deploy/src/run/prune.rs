//! `overlayd image prune`: removes the delivered images that nothing uses, from all hosts.

use std::collections::{BTreeMap, BTreeSet};

use api::client::Client;
use api::error::Failure;
use api::types::WaitRequest;
use serde::Serialize;

use super::cluster::Cluster;
use super::fleet::{Fleet, is_down};
use super::store::ReleaseStore;
use crate::concurrent::join_all;
use crate::host::lease::with_leases;
use crate::host::{Host, SshOptions};
use crate::images::unused::{self, PRUNE_PROJECT, Released, Usage};
use crate::output::{Output, all, combine, wrap};

/// The result of [`prune_images`].
#[derive(Debug, Default, Serialize)]
pub struct PruneReport {
    /// The images that were removed, or that a dry run found.
    pub images: Vec<PrunedImage>,
    /// Why a host was not pruned, or only partly, by node. Those of `--skip-host` are left out.
    pub failed_nodes: BTreeMap<String, String>,
}

/// An unused image of one host.
#[derive(Debug, Serialize)]
pub struct PrunedImage {
    /// The host's node.
    pub node: String,
    /// Docker's ID of the image on that host.
    pub id: String,
    /// The names that it had.
    pub tags: BTreeSet<String>,
    /// The size as Docker prints it, including the layers that other images share.
    pub size: String,
}

/// Removes the images that a deployment delivered, and that no container or release uses.
///
/// # Errors
/// Another prune is running, or the cluster's releases are unknown. The report names failed hosts.
pub async fn prune_images(
    client: &Client,
    ssh: &SshOptions,
    dry_run: bool,
    output: Output<'_>,
) -> Result<PruneReport, Failure> {
    with_leases(output, Box::pin(prune(client, ssh, dry_run, output))).await
}

async fn prune(
    client: &Client,
    ssh: &SshOptions,
    dry_run: bool,
    output: Output<'_>,
) -> Result<PruneReport, Failure> {
    let cluster = Cluster::new(client, PRUNE_PROJECT, output);
    let fleet = Fleet::connect(&cluster, Some(ssh)).await?;
    if !dry_run {
        let message = "cannot lock the hosts for `overlayd image prune`";
        fleet.lock().await.map_err(|cause| Failure { message: message.into(), ..cause })?;
    }
    let mut failures = fleet.unusable.clone();
    failures.retain(|node, _| !fleet.dockerless.contains(node));
    let down =
        fleet.docker_nodes().filter(|node| is_down(node) && !ssh.skipped.contains(&node.name));
    failures.extend(down.map(|node| {
        (node.name.clone(), Failure::new(format!("the host is {}", fleet.absence(&node.name))))
    }));

    let usages = join_all(fleet.hosts.iter().map(Usage::read)).await;
    // The releases are read last, so that they include those of all tags that were listed.
    let released = read_released(client, &cluster, &fleet).await?;
    // A manager supplies the other hosts, so it keeps what any of them runs.
    let in_cluster = usages.iter().flatten().flat_map(Usage::used_identities).collect();
    let pruned = fleet.hosts.iter().zip(&usages).map(async |(host, usage)| {
        let usage = match usage {
            Ok(usage) => usage,
            Err(failure) => return (Vec::new(), Err(failure.clone())),
        };
        let needed = if host.is_manager { &in_cluster } else { &BTreeSet::new() };
        let unused = usage.unused(&released, needed).into_iter().map(|(id, image)| PrunedImage {
            node: host.name.clone(),
            id: id.clone(),
            tags: image.tags.clone(),
            size: image.size.clone(),
        });
        if dry_run {
            (unused.collect(), Ok(()))
        } else {
            clean(host, usage, &released, unused.collect()).await
        }
    });
    let mut report = PruneReport::default();
    for (host, (images, result)) in fleet.hosts.iter().zip(join_all(pruned).await) {
        report.images.extend(images);
        failures.extend(result.err().map(|failure| (host.name.clone(), failure)));
    }
    report.images.sort_by(|a, b| a.node.cmp(&b.node));
    report.failed_nodes.extend(failures.into_iter().map(|(node, why)| (node, why.to_string())));
    Ok(report)
}

/// Removes a host's stale release tags and `images`, and returns those that it has removed.
async fn clean(
    host: &Host,
    usage: &Usage,
    released: &Released,
    images: Vec<PrunedImage>,
) -> (Vec<PrunedImage>, Result<(), Failure>) {
    // On a full disk the tags cannot be removed, but the images without one can.
    let mut failures = Vec::from_iter(usage.untag_stale(host, released).await.err());
    let mut removed = Vec::new();
    for image in images {
        match unused::remove(host, &image.id).await {
            Ok(true) => removed.push(image),
            Ok(false) => {}
            Err(failure) => {
                // Deployments wait for the prune, so a hung daemon gets no further image.
                failures.push(failure);
                break;
            }
        }
    }
    failures.extend(unused::forget_removed(host).await.err());
    (removed, combine(failures))
}

async fn read_released(
    client: &Client,
    cluster: &Cluster<'_>,
    fleet: &Fleet,
) -> Result<Released, Failure> {
    let timeout_seconds = Some(20);
    let wait = WaitRequest { converged: true, reachable: true, in_sync: false, timeout_seconds };
    client.wait(&wait).await.map_err(|cause| {
        let message = "the manager may not know the latest releases, so no image was removed";
        wrap(message.into(), cause.into(), "check `overlayd status`, and run the command again")
    })?;
    let store = ReleaseStore(fleet);
    let mut released = Released::new();
    for project in cluster.retry(|| client.projects()).await? {
        let manifests =
            all(project.releases.iter().map(|id| store.manifest_of(&project.name, id))).await;
        let manifests = manifests.inspect_err(|failure| {
            cluster.output.notice(&format!("{} keeps its tagged images: {failure}", project.name));
        });
        let images = manifests.ok().map(|manifests| {
            let services =
                manifests.into_iter().flat_map(|manifest| manifest.services.into_values());
            services.map(|service| service.image).collect()
        });
        released.insert(project.name, images);
    }
    Ok(released)
}
