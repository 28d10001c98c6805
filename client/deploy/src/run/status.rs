//! Reads what a project runs, for `overlayd stack services` and `stack ps`. It takes no lock.

pub(crate) mod backends;
mod describe;
mod jobs;
mod records;
pub(crate) mod report;
pub(crate) mod usage;

use std::collections::{BTreeMap, BTreeSet};

use api::client::Client;
use api::error::Failure;
use api::names::check_project_name;
use api::types::Project;

use self::describe::{Listings, describe};
pub(super) use self::records::Records;
pub use self::records::service_names;
use self::report::ServiceStatus;
use super::cluster::Cluster;
use super::fleet::Fleet;
use super::store::ReleaseStore;
use crate::concurrent::join_all;
use crate::host::SshOptions;
use crate::host::lease::with_leases;
use crate::host::manager::Manager;
use crate::model::ServiceName;
use crate::output::{Output, wrap};
use crate::view::{self, Config};

/// Returns a project's services with their containers. A host that cannot be read causes a warning,
/// and its containers are described from the cluster's records.
///
/// # Errors
/// The name or an option is invalid, or the agent fails.
pub async fn status(
    client: &Client,
    project: &str,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<Vec<ServiceStatus>, Failure> {
    let cluster = Cluster::new(client, project, output);
    describe_all(&cluster, &read_records(&cluster).await?, ssh).await
}

/// As [`status`], for the services whose keys in lower case are `names`.
///
/// # Errors
/// As for [`status`].
pub async fn status_of(
    client: &Client,
    project: &str,
    names: &[String],
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<Vec<ServiceStatus>, Failure> {
    check_project_name(project)?;
    let cluster = Cluster::new(client, project, output);
    let state = cluster.agent.project(project).await?;
    let mut services = Vec::new();
    for name in names {
        services.push(Records::read(&cluster, &state, name).await?);
    }
    describe_all(&cluster, &services, ssh).await
}

/// The keys of the current release's services, in lower case. No record lists one that has neither
/// replicas nor an overlayd network. The result is empty unless the agent's host has the release.
pub async fn released_services(client: &Client, project: &Project) -> BTreeSet<String> {
    let Some(id) = project.releases.last() else { return BTreeSet::new() };
    let cluster = Cluster::new(client, &project.name, Output(&|_, _| ()));
    let ssh = SshOptions { manager: Manager::for_client(client), ..SshOptions::default() };
    let read = async {
        check_project_name(&project.name)?;
        let (fleet, _) = read_hosts(&cluster, &BTreeSet::new(), &ssh).await?;
        ReleaseStore(&fleet).manifest(id).await
    };
    let manifest = Box::pin(with_leases(cluster.output, read)).await.unwrap_or_default();
    manifest.services.keys().map(|key| ServiceName::new(key).into()).collect()
}

async fn describe_all(
    cluster: &Cluster<'_>,
    services: &[Records],
    ssh: &SshOptions,
) -> Result<Vec<ServiceStatus>, Failure> {
    if services.is_empty() {
        return Ok(Vec::new());
    }
    let wanted = services.iter().flat_map(Records::nodes).collect();
    let read = async {
        let (fleet, listings) = read_hosts(cluster, &wanted, ssh).await?;
        let mut described = Vec::new();
        for records in services {
            let mut status = describe(records, &fleet.nodes, &listings);
            if records.detail.is_none() {
                status.labels = released_labels(&fleet, records).await.unwrap_or_default();
            }
            described.push(status);
        }
        Ok(described)
    };
    Box::pin(with_leases(cluster.output, read)).await
}

/// The `deploy.labels` of a service in the current release. No record has those of a service that is
/// on no overlayd network.
async fn released_labels(fleet: &Fleet, records: &Records) -> Option<BTreeMap<String, String>> {
    let manifest = ReleaseStore(fleet).manifest(records.release.as_ref()?).await.ok()?;
    let config: Config<'_> = view::read(&manifest.config);
    let mut services = config.services.iter();
    let (_, own) =
        services.find(|(key, _)| key.eq_ignore_ascii_case(&records.deployment.service))?;
    Some(view::texts(&own.deploy.labels))
}

async fn read_records(cluster: &Cluster<'_>) -> Result<Vec<Records>, Failure> {
    check_project_name(cluster.project)?;
    let state = cluster.agent.project(cluster.project).await?;
    let mut services = Vec::new();
    for name in service_names(&state) {
        services.push(Records::read(cluster, &state, &name).await?);
    }
    Ok(services)
}

/// Lists the project's containers on the `wanted` nodes, and warns about each node that fails.
pub(super) async fn read_hosts(
    cluster: &Cluster<'_>,
    wanted: &BTreeSet<&str>,
    ssh: &SshOptions,
) -> Result<(Fleet, Listings), Failure> {
    let nodes = cluster.retry(|| cluster.agent.nodes()).await?.into_iter();
    let unwanted = nodes.filter(|node| !node.this && !wanted.contains(node.name.as_str()));
    let mut narrowed = ssh.clone();
    narrowed.skipped.extend(unwanted.map(|node| node.name));
    let fleet = Fleet::connect(cluster, Some(&narrowed)).await?;

    let contacted = || wanted.iter().copied().filter(|node| !ssh.skipped.contains(*node));
    let results = contacted().map(async |node| match fleet.unusable.get(node) {
        Some(failure) => Err(failure.clone()),
        None => fleet.host(node)?.all_containers().await,
    });
    let mut listings = BTreeMap::new();
    for (node, result) in contacted().zip(join_all(results).await) {
        match result {
            Ok(containers) => _ = listings.insert(node.to_owned(), containers),
            Err(cause) => {
                let message = format!("cannot read the containers on {node}");
                cluster.output.warn(&wrap(message, cause, "overlayd node ls"));
            }
        }
    }
    Ok((fleet, listings))
}
