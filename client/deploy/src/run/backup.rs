//! `overlayd backup`: adds the managers' files to the backup of a node.

use std::collections::{BTreeMap, BTreeSet};

use api::client::Client;
use api::error::Failure;
use api::types::Project;
use backup_file::{Backup, MAX_LEN, SavedProject, TOO_LARGE_HINT};

use super::cluster::Cluster;
use super::fleet::Fleet;
use super::hand_over::{describe_files, with_releases};
use super::store::ReleaseStore;
use crate::host::lease::with_leases;
use crate::host::{Host, SshOptions, job_keys};
use crate::output::{Output, all, caused};

/// Which of the managers' files a backup has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupScope {
    /// The stored secrets and configs.
    Secrets,
    /// Those, and the saved releases.
    Releases,
}

/// Returns a backup with a verified copy of each file in `scope` that its records name.
///
/// # Errors
/// A current release cannot be read or has just changed, or the files are too large.
pub async fn backup_with_files(
    client: &Client,
    scope: BackupScope,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<Backup, Failure> {
    let cluster = Cluster::new(client, Project::STORE, output);
    let selected = async || {
        let mut projects = with_releases(client).await?;
        projects.retain(|project| scope == BackupScope::Releases || project.name == Project::STORE);
        Ok::<_, Failure>(projects)
    };
    let command = async {
        let projects = selected().await?;
        let mut backup = Backup::from_answer(&client.backup().await?)?;
        if selected().await? != projects {
            return Err(Failure::new("another command has just changed the secrets or releases")
                .hint("run this one again"));
        }
        if projects.is_empty() {
            return Ok(backup);
        }
        let fleet = Fleet::connect_managers(&cluster, ssh).await?;
        // Any one copy of the store is enough, but only all managers together have all job keys.
        if scope == BackupScope::Releases {
            fleet.require(|_| false, output)?;
        }
        for project in &projects {
            let saved = read(&fleet.for_project(&project.name), project, output).await;
            let hint = match &*project.name {
                Project::STORE => "bring back a manager that has them, or pass --no-secrets",
                _ => "deploy the stack again, or omit --with-releases",
            };
            let message = format!("cannot back up {}", describe_files(&project.name));
            backup.projects.push(saved.map_err(|cause| caused(message, cause).hint(hint))?);
            let files = backup.projects.iter().flat_map(|project| project.releases.values());
            if files.map(Vec::len).sum::<usize>() > MAX_LEN {
                let message =
                    format!("the releases exceed a backup's limit of {} MiB", MAX_LEN >> 20);
                return Err(Failure::new(message).hint(TOO_LARGE_HINT));
            }
        }
        Ok(backup)
    };
    with_leases(output, command).await
}

async fn read(
    fleet: &Fleet,
    project: &Project,
    output: Output<'_>,
) -> Result<SavedProject, Failure> {
    let store = ReleaseStore(fleet);
    let mut releases = BTreeMap::new();
    for id in &project.releases {
        match store.file(id).await {
            Ok(file) => _ = releases.insert(id.digest.clone(), file),
            Err(failure) if project.releases.last() == Some(id) => return Err(failure),
            // A lost release stays in the history, and must not end all backups.
            Err(failure) => output.explain(&format!("warning: {}: {failure}", project.name)),
        }
    }
    let copies = all(store.managers().into_iter().map(Host::job_keys)).await?;
    let keys = BTreeSet::from_iter(copies.into_iter().flatten());
    let job_keys = job_keys::encode(&keys);
    Ok(SavedProject { name: project.name.clone(), releases, job_keys })
}
