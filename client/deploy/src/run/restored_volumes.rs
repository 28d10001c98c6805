//! Finds the volumes that the user has restored after the removal of a node with data.
//!
//! Any other volume of that name may be an old copy. Compose and Swarm label those that they create,
//! and the records list the nodes on which the project has used one. An `external` volume has
//! neither sign, so it never counts as restored.

use std::collections::BTreeSet;

use super::fleet::Fleet;
use crate::concurrent::join_all;
use crate::host::Host;
use crate::model::{Mount, Project, Service, Source, World};
use crate::templates::swarm::Task;

const CREATOR_LABELS: [&str; 2] = ["com.docker.compose.project", "com.docker.stack.namespace"];

/// Fills [`World::restored_volumes`].
pub(super) async fn observe(fleet: &Fleet, project: &Project, world: &mut World) {
    let found = join_all(fleet.hosts.iter().map(async |host| {
        (host.name.clone(), filled(host, &candidates(&host.name, project, world)).await)
    }));
    world.restored_volumes = found.await.into_iter().collect();
}

/// The volumes on `node` that have the names of lost ones, and that the project has not used there.
fn candidates(node: &str, project: &Project, world: &World) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for service in project.services.values() {
        if world.deployments.get(&service.key).is_none_or(|record| record.lost_data.is_empty()) {
            continue;
        }
        for mount in service.data_mounts().filter(|mount| !is_recorded(mount, node, project, world))
        {
            let Source::Volume(name) = &mount.source else { continue };
            if !is_external(service, name) {
                let slots = (1..=service.deploy.replicas.max(1)).map(Some).chain([None]);
                let tasks = slots.map(|slot| Task::planned(&world.nodes[node], slot));
                names.extend(tasks.map(|task| task.expand(service, name)));
            }
        }
    }
    names.retain(|name| !world.lacks_volume(node, name) && !world.is_stale(node, name));
    names
}

/// Whether a service with the source of `mount` has had data on `node`.
fn is_recorded(mount: &Mount, node: &str, project: &Project, world: &World) -> bool {
    project.services.values().any(|user| {
        user.mounts.iter().any(|own| own.overlaps(mount))
            && world.deployments.get(&user.key).is_some_and(|own| own.data.contains_key(node))
    })
}

fn is_external(service: &Service, name: &str) -> bool {
    service.volume_definitions().values().any(|volume| volume.external && volume.name == Some(name))
}

/// Those of the volumes that were created manually, and have files. One that cannot be read is left
/// out, so the plan is refused.
async fn filled(host: &Host, names: &BTreeSet<String>) -> BTreeSet<String> {
    let mut filled = BTreeSet::new();
    for volume in host.inspect_volumes(names).await.unwrap_or_default() {
        if !CREATOR_LABELS.iter().any(|label| volume.labels.contains_key(*label))
            && let Ok(files) = host.volume_files(&volume.name, 0).await
            && (!files.by_path.is_empty() || !files.is_complete)
        {
            filled.insert(volume.name);
        }
    }
    filled
}
