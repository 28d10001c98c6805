//! Deletes the releases and secrets of a node that stops being a manager, once another manager has a
//! verified copy.

mod prepared_values;

use std::time::Duration;

use api::client::{Client, ClientError};
use api::error::{Failure, escape_untrusted};
use api::types::{Node, Project, ReleaseId};
use tokio::time::{Instant, timeout_at};

use super::cluster::Cluster;
use super::fleet::{Fleet, is_down};
use super::store::ReleaseStore;
use crate::agent::Agent;
use crate::host::lease::with_leases;
use crate::host::operation::ReleasePart;
use crate::host::{Host, SshOptions};
use crate::output::{Output, caused};
use crate::release::{MAX_BYTES, Release};

/// Bounds the time by which logins and copies delay the removal of a node that must not be trusted.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs `change`, which demotes or removes `node`. Whatever stays there causes only a warning.
///
/// # Errors
/// `change` fails. Nothing is deleted then, unless `node` is a worker already.
pub async fn hand_over<T>(
    client: &Client,
    node: Option<&Node>,
    ssh: &SshOptions,
    output: Output<'_>,
    change: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let Some(node) = node else { return change.await };
    // An agent that cannot list them fails the change too.
    let projects = with_releases(client).await.unwrap_or_default();
    let mut prepared = prepared_values::stacks(client, node).await;
    if projects.is_empty() && prepared.is_empty() {
        return change.await;
    }
    let command = async {
        let deadline = Instant::now() + PREPARATION_TIMEOUT;
        let cluster = Cluster::new(client, Project::STORE, output);
        // The agent confirms only the hosts of members.
        let fleet = timeout_at(deadline, connect(&cluster, node, ssh)).await;
        let fleet = fleet.unwrap_or_else(|_| Err(Failure::new("the SSH logins have timed out")));
        if let Ok(fleet) = &fleet {
            // An interruption must not leave the only copy on a worker. `vacate` reports failures.
            let copies = async {
                for Project { name, releases, .. } in &projects {
                    let _ = copy(&fleet.for_project(name), node, releases, output).await;
                }
            };
            let _ = timeout_at(deadline, copies).await;
        }
        let projects = with_releases(client).await?;
        let changed = change.await;
        if changed.is_err() && node.is_manager() {
            return changed;
        }
        for Project { name, releases, .. } in &projects {
            let result = match &fleet {
                Ok(fleet) => vacate(&fleet.for_project(name), node, releases, output).await,
                Err(failure) => Err(failure.clone()),
            };
            report(&node.name, name, result, output);
            // The agent names no stack if it is older, or cannot reach Docker.
            if let Ok(fleet) = &fleet
                && prepared_values::exist(&fleet.for_project(name), node).await
            {
                prepared.insert(name.clone());
            }
        }
        prepared_values::move_all(fleet.as_ref(), node, &prepared, output).await;
        changed
    };
    with_leases(output, Box::pin(command)).await
}

/// The projects that have saved releases, starting with the store of secrets.
pub(super) async fn with_releases(agent: &dyn Agent) -> Result<Vec<Project>, ClientError> {
    let mut projects = agent.projects().await?;
    let releases = agent.project(Project::STORE).await?.releases;
    projects.insert(0, Project { name: Project::STORE.into(), releases, ..Project::default() });
    projects.retain(|project| !project.releases.is_empty());
    Ok(projects)
}

/// Connects to `node` and the managers, among which it no longer counts.
async fn connect(cluster: &Cluster<'_>, node: &Node, ssh: &SshOptions) -> Result<Fleet, Failure> {
    if is_down(node) {
        return Err(Failure::new("its agent does not respond"));
    }
    let is_needed = |other: &Node| other.is_manager() || other.id == node.id;
    let mut fleet = Fleet::connect_some(cluster, ssh, is_needed).await?;
    fleet.hosts.iter_mut().for_each(|host| host.is_manager &= host.name != node.name);
    if fleet.dockerless.contains(&node.name) {
        fleet.host(&node.name)?;
    }
    fleet.unusable.remove(&node.name).map_or(Ok(fleet), Err)
}

async fn vacate(
    fleet: &Fleet,
    node: &Node,
    releases: &[ReleaseId],
    output: Output<'_>,
) -> Result<(), Failure> {
    copy(fleet, node, releases, output).await?;
    let leaving = fleet.host(&node.name)?;
    leaving.retain_releases(|_| false).await.map_err(leaving.cannot("delete them"))?;
    leaving.delete_job_keys().await?;
    // The shared directory of an unconfirmed host is unknown.
    match fleet.unconfirmed.first().filter(|_| !leaving.shares_state()) {
        Some(reason) => Err(Failure::new(reason)),
        None => Ok(()),
    }
}

/// Locks the project, and gives the other managers all that `node` has, the newest release first.
async fn copy(
    fleet: &Fleet,
    node: &Node,
    releases: &[ReleaseId],
    output: Output<'_>,
) -> Result<(), Failure> {
    let leaving = fleet.host(&node.name)?;
    fleet.lock().await?;
    let store = ReleaseStore(fleet);
    let mut failures = Vec::new();
    for id in releases.iter().rev() {
        let verified = async {
            store.replicate(id, output).await;
            if store.holders(id).await.0.is_empty() {
                store.add(id, &read_intact(leaving, id).await?).await?;
            }
            if store.holders(id).await.0.is_empty() {
                Err(Failure::new("no other reachable manager has a verified copy"))
            } else {
                Ok(())
            }
        };
        failures.extend(verified.await.err());
    }
    copy_job_keys(leaving, &store.managers()).await?;
    failures.into_iter().next().map_or(Ok(()), Err)
}

async fn read_intact(host: &Host, id: &ReleaseId) -> Result<Vec<u8>, Failure> {
    let verify = |file: Vec<u8>| Release::decode(id, &file).map(|_| file);
    let intact =
        host.read_release(ReleasePart::Whole, &host.project, &id.digest, MAX_BYTES, verify).await;
    intact.map_err(host.cannot(&format!("read release {}", id.number)))
}

/// Gives the `managers` the keys of `source`.
pub(super) async fn copy_job_keys(source: &Host, managers: &[&Host]) -> Result<(), Failure> {
    let keys = source.job_keys().await?;
    for manager in managers.iter().filter(|_| !keys.is_empty()) {
        let own = manager.job_keys().await?;
        if !keys.is_subset(&own) {
            manager.write_job_keys(&(&own | &keys)).await?;
        }
    }
    Ok(())
}

/// What the managers keep for a project.
pub(super) fn describe_files(project: &str) -> String {
    match project {
        Project::STORE => "the cluster's secrets and configs".to_owned(),
        _ => format!("the saved releases of {}, with their secrets", escape_untrusted(project)),
    }
}

fn report(node: &str, project: &str, result: Result<(), Failure>, output: Output<'_>) {
    let subject = describe_files(project);
    let Err(cause) = result else {
        return output.explain(&format!("{node}: deleted {subject}"));
    };
    output.warn(&caused(format!("{node} keeps {subject}"), cause).hint(format!(
        "if it is still a member, run `overlayd node demote {node}` on a manager; otherwise, once \
         another manager has a copy, delete state/overlayd/{node}/{project}/releases on {node}, in \
         /var/lib/overlayd-shared and in the deploying users' ~/.local"
    )));
}
