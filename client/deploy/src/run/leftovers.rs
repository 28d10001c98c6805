//! Finds the releases and copied files that the removal of a project cannot delete. Both may have
//! secrets, so the removal then fails.

use std::collections::BTreeSet;

use api::error::{Failure, escape_untrusted};
use api::text::some_of;
use api::types::{ReleaseId, Run, RunOutcome};

use super::fleet::Fleet;
use super::store::ReleaseStore;
use crate::host::Host;
use crate::model::World;
use crate::output::{caused, combine};
use crate::plan::mounts::Origin;

/// Refuses the removal if the shared directory of one of the `hosts` is unknown. Afterwards, no
/// record would say that the host has files.
pub(super) fn check_directories(hosts: &[&Host]) -> Result<(), Failure> {
    let failures = hosts.iter().filter_map(|host| host.check_state_access().err());
    combine(failures.collect()).map_err(|cause| {
        caused("releases or secrets would stay on a host, so nothing was changed".into(), cause)
    })
}

/// A failure for each of the `hosts` whose shared directory may keep the files of another user's
/// `runs`.
pub(super) fn denied_directories(fleet: &Fleet, hosts: &[&Host], runs: &[Run]) -> Vec<Failure> {
    // An earlier removal may have erased the runs.
    let mut authors = runs.iter().filter_map(|run| run.author.as_deref()).peekable();
    if authors.peek().is_some() && authors.all(|author| is_own(author, fleet)) {
        return Vec::new();
    }
    let mut failures = Vec::new();
    for host in hosts {
        let Some(path) = host.denied_directory() else { continue };
        let message = format!("releases or secrets may stay in {path} on {}", host.name);
        let failure = Failure::new(message)
            .because_of(format!("{} cannot write there", host.login()))
            .hint("add that user to the group of Docker's socket, and run this command again");
        failures.push(failure);
    }
    failures
}

/// The failure, if a manager that lacks the `current` release may have it in another user's home
/// directory.
pub(super) async fn hidden_releases(
    fleet: &Fleet,
    current: &ReleaseId,
    runs: &[Run],
) -> Option<Failure> {
    let (holders, mut lacking) = ReleaseStore(fleet).holders(current).await;
    let mut deployments = runs.iter().filter(|run| run.target == Some(current.number));
    let author = deployments
        .rfind(|run| run.outcome != RunOutcome::RolledBack)
        .and_then(|run| run.author.as_deref());
    // Any command of the author moves the copies to the shared directories, unless access is
    // denied. A manager that lacks a shared copy was then down.
    let has_moved = !holders.is_empty() || author.is_some_and(|author| is_own(author, fleet));
    lacking.retain(|host| !(has_moved && host.shares_state()));
    if lacking.is_empty() {
        return None;
    }
    let managers = some_of(&Vec::from_iter(lacking.iter().map(|host| &host.name)));
    let other = author.filter(|author| !is_own(author, fleet));
    let user = other.map_or_else(|| "each user who has deployed it".into(), escape_untrusted);
    let failure = Failure::new(format!("saved releases and their secrets may stay on {managers}"))
        .because_of(format!(
            "release {} was not found there, and may be in another user's home directory",
            current.number
        ))
        .hint(format!("run this command as {user} too"));
    Some(failure)
}

/// Whether the `author` of a run is the user of this command.
fn is_own(author: &str, fleet: &Fleet) -> bool {
    user_of(author) == user_of(&fleet.login())
}

/// The user of `USER@NODE`.
fn user_of(login: &str) -> &str {
    login.rsplit_once('@').map_or(login, |(user, _)| user)
}

/// Deletes the files that the removed containers of `world` had outside this login's directories.
/// Returns a failure for each upload that may remain.
pub(super) async fn clean_foreign_files(fleet: &Fleet, world: &World) -> Vec<Failure> {
    let mut uploads = BTreeSet::new();
    for container in world.all_containers() {
        for source in container.binds.values() {
            if let Origin::Copy(directory) = Origin::for_path(source) {
                uploads.insert((&container.node, directory));
            }
        }
    }
    let mut failures = Vec::new();
    for (node, directory) in uploads {
        let Ok(host) = fleet.host(node) else { continue };
        if host.clean_foreign(&directory).await {
            let directory = escape_untrusted(&directory);
            let failure = Failure::new(format!("copied files may stay in {directory} on {node}"))
                .because_of(format!("{} cannot delete them", host.login()))
                .hint("delete that directory as its owner or as root");
            failures.push(failure);
        }
    }
    failures
}
