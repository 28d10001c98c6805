//! Compares a service's mounts with its record, when no container is left to show the earlier ones.

use super::mounted::Origin;
use super::{Report, Storage, has_volume};
use crate::files;
use crate::model::{Project, Service, ServicePlan, World};
use crate::plan::observed;

/// A recorded source on one node that the service no longer mounts.
pub(super) struct DroppedSource<'a> {
    target: &'a str,
    pub(super) origin: Origin,
}

/// The sources on `node` that a service leaves, if it has no container and gets a replica.
pub(super) fn dropped_sources<'a>(
    project: &Project,
    planned: &ServicePlan,
    world: &'a World,
    node: &str,
) -> Vec<DroppedSource<'a>> {
    let service = &project.services[&planned.key];
    let Some(record) = world.deployments.get(&service.key) else { return Vec::new() };
    let Some(base) = record.data.get(node) else { return Vec::new() };
    let has_container =
        observed::containers(world).any(|own| own.service.eq_ignore_ascii_case(&service.key));
    if has_container || planned.creations().next().is_none() {
        return Vec::new();
    }
    let new_base = planned.bases.get(node).unwrap_or(base);
    let mut dropped = Vec::new();
    for (target, source) in record.data_paths.iter().flatten() {
        let origin = locate(source, base);
        let mounts_it = |user: &Service| {
            let mut names = user.mounts.iter().filter_map(|mount| mount.source.name());
            names.any(|name| locate(name, new_base) == origin)
        };
        // Another service may take over the data, if this one no longer looks for it.
        let is_handed_over = service.mounts.iter().all(|mount| mount.target != *target)
            && project.services.values().any(mounts_it);
        if !source.is_empty()
            && !mounts_it(service)
            && !is_handed_over
            && service.files.iter().all(|file| file.target != *target)
            && !service.deploy.disposable.contains(target)
        {
            dropped.push(DroppedSource { target, origin });
        }
    }
    dropped
}

impl DroppedSource<'_> {
    /// Adds a loss, unless the user has renamed or deleted the source. A node that is down has no
    /// `storage`.
    pub(super) fn report(
        &self,
        world: &World,
        node: &str,
        storage: Option<&Storage>,
        report: &mut Report,
    ) {
        let Self { target, origin } = self;
        let name = origin.name().unwrap_or_default();
        let may_exist = storage.is_none_or(|storage| match origin {
            Origin::Volume(_) => has_volume(world, node, name),
            _ => !storage.missing_paths.contains(name),
        });
        if may_exist || name.contains("{{") {
            report.losses.insert(format!(
                "{target} no longer mounts {origin}, so its data stays behind on {node}; restore \
                 the mount, or copy the data first"
            ));
        }
    }
}

/// The volume or host path that a recorded or stated source names. Templates stay as they are.
fn locate(source: &str, base: &str) -> Origin {
    if source.starts_with(['/', '.']) {
        Origin::Path(files::join(base, source))
    } else {
        Origin::Volume(source.to_owned())
    }
}
