//! Gives new managers the stored secrets and the saved releases.

use std::collections::BTreeSet;

use api::client::Client;
use api::error::Failure;
use api::text::some_of;
use api::types::Project;

use super::cluster::Cluster;
use super::fleet::Fleet;
use super::hand_over::{copy_job_keys, describe_files, with_releases};
use super::store::ReleaseStore;
use crate::host::SshOptions;
use crate::host::lease::with_leases;
use crate::output::{Output, caused, combine, wrap};

/// Copies the files to the managers that lack them. The nodes with the IDs `new` are managers
/// already, so a failure causes only a warning.
pub async fn supply_managers(
    client: &Client,
    new: &BTreeSet<String>,
    ssh: &SshOptions,
    output: Output<'_>,
) {
    let cluster = Cluster::new(client, Project::STORE, output);
    if let Err(cause) = with_leases(output, Box::pin(supply_all(&cluster, new, ssh))).await {
        let message = "cannot copy the secrets and releases to the new manager".to_owned();
        output.warn(&wrap(message, cause, "run `overlayd secret ls`, and deploy each stack"));
    }
}

/// Runs [`supply_managers`] on the cluster of the store.
pub(crate) async fn supply_all(
    cluster: &Cluster<'_>,
    new: &BTreeSet<String>,
    ssh: &SshOptions,
) -> Result<(), Failure> {
    let output = cluster.output;
    let projects = with_releases(cluster.agent).await?;
    if projects.is_empty() {
        return Ok(());
    }
    let fleet = Fleet::connect_managers(cluster, ssh).await?;
    for Project { name, .. } in &projects {
        let files = describe_files(name);
        let retry = if name == Project::STORE {
            "run `overlayd secret ls` on a manager, which copies them"
        } else {
            "the stack's next deployment copies them"
        };
        match supply(&cluster.for_project(name), &fleet.for_project(name), new).await {
            Ok(()) => output.explain(&format!("Copied {files}.")),
            Err(cause) => {
                let failure = caused(format!("cannot copy {files}"), cause);
                output.warn(&failure.hint(format!("correct the cause; then {retry}")));
            }
        }
    }
    Ok(())
}

/// Copies one project's files, and checks that the `new` managers have its current release.
async fn supply(
    cluster: &Cluster<'_>,
    fleet: &Fleet,
    new: &BTreeSet<String>,
) -> Result<(), Failure> {
    fleet.lock().await?;
    let store = ReleaseStore(fleet);
    let releases = fleet.records(cluster).await?.releases;
    for id in &releases {
        store.replicate(id, cluster.output).await;
    }
    let managers = store.managers();
    for source in &managers {
        copy_job_keys(source, &managers).await?;
    }
    let Some(current) = releases.last() else { return Ok(()) };
    let (holders, _) = store.holders(current).await;
    let mut failures = Vec::new();
    for node in fleet.nodes.iter().filter(|node| new.contains(&node.id)) {
        if let Some(failure) = fleet.unusable.get(&node.name) {
            failures.push(failure.clone());
        } else if !fleet.host(&node.name)?.shares_state() {
            failures.push(Failure::new(format!("{} has no shared directory", node.name)));
        } else if holders.iter().all(|holder| holder.name != node.name) {
            let mut failure = Failure::new(format!("{} has no copy", node.name));
            let absent = store.absent_managers();
            if !absent.is_empty() {
                failure = failure.because_of(format!("unreachable: {}", some_of(&absent)));
            }
            failures.push(failure);
        }
    }
    combine(failures)
}
