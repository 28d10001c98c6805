//! Finds the releases and copied files that the removal of a project cannot delete. Both may have
//! secrets, so the removal then fails.

use std::collections::BTreeSet;

use api::error::{Failure, escape_untrusted};
use api::text::some_of;
use api::types::{ReleaseId, Run};

use super::fleet::Fleet;
use super::store::ReleaseStore;
use crate::host::Host;
use crate::model::World;
use crate::output::{all, caused};
use crate::plan::mounts::Origin;

/// Refuses the removal if a manager, or a host that `is_needed`, has a shared directory that this
/// command has not opened. Afterwards, no record would say that the host has files.
pub(super) async fn check_directories(
    fleet: &Fleet,
    is_needed: impl Fn(&str) -> bool,
) -> Result<(), Failure> {
    let hosts = fleet.hosts.iter().filter(|host| host.is_manager || is_needed(&host.name));
    all(hosts.map(Host::check_state_is_open)).await.map(drop).map_err(|cause| {
        caused("releases or secrets would stay on a host, so nothing was changed".into(), cause)
    })
}

/// The failure, if a manager that lacks the `current` release may have it in another user's home
/// directory.
pub(super) async fn hidden_releases(
    fleet: &Fleet,
    current: &ReleaseId,
    runs: &[Run],
) -> Option<Failure> {
    let (holders, mut lacking) = ReleaseStore(fleet).holders(current).await;
    // Any command of that user moves the copies to the shared directories, where there are any.
    let has_moved =
        !holders.is_empty() || runs.iter().any(|run| run.target == Some(current.number));
    lacking.retain(|host| !(has_moved && host.shares_state()));
    if lacking.is_empty() {
        return None;
    }
    let managers = some_of(&Vec::from_iter(lacking.iter().map(|host| &host.name)));
    let failure = Failure::new(format!("saved releases and their secrets may stay on {managers}"))
        .because_of(format!(
            "release {} was not found there, and may be in another user's home directory",
            current.number
        ))
        .hint(
            "the rest is removed; if another user has deployed it, run this command as that user",
        );
    Some(failure)
}

/// Deletes the files that the removed containers of `world` had outside this login's directories.
/// Returns a failure for each upload that may remain.
pub(super) async fn clean_foreign_files(
    fleet: &Fleet,
    world: &World,
) -> Result<Vec<Failure>, Failure> {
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
        let host = fleet.host(node)?;
        if host.clean_foreign(&directory).await? {
            let directory = escape_untrusted(&directory);
            let failure = Failure::new(format!("copied files may stay in {directory} on {node}"))
                .because_of(format!("{} cannot delete them", host.login()))
                .hint("the rest is removed; delete that directory as its owner or as root");
            failures.push(failure);
        }
    }
    Ok(failures)
}
