//! Compares a service's mounts with its record, when no container is left to show the earlier ones.

use super::mounted::Origin;
use super::{Storage, has_volume};
use crate::files;
use crate::model::{Project, Service, ServicePlan, World};
use crate::plan::observed;

/// A recorded source on one node that the service no longer mounts.
pub(crate) struct DroppedSource {
    pub(crate) target: String,
    pub(crate) origin: Origin,
}

/// The sources on `node` that a service leaves, if it has no container and gets a replica.
pub(super) fn dropped_sources(
    project: &Project,
    planned: &ServicePlan,
    world: &World,
    node: &str,
) -> Vec<DroppedSource> {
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
            && !service.deploy.disposable.contains(target)
        {
            dropped.push(DroppedSource { target: target.clone(), origin });
        }
    }
    dropped
}

impl DroppedSource {
    /// The host path that [`Self::describe`] looks for in its `storage`.
    pub(crate) fn path(&self) -> Option<String> {
        let Origin::Path(path) = &self.origin else { return None };
        Some(path.clone())
    }

    /// Says which data stays behind, unless the user has renamed or deleted the source. A node that
    /// is down has no `storage`.
    pub(crate) fn describe(
        &self,
        world: &World,
        node: &str,
        storage: Option<&Storage>,
    ) -> Option<String> {
        let Self { target, origin } = self;
        let name = origin.name().unwrap_or_default();
        let may_exist = storage.is_none_or(|storage| match origin {
            Origin::Volume(_) => has_volume(world, node, name),
            _ => !storage.missing_paths.contains(name),
        });
        (may_exist || name.contains("{{")).then(|| {
            format!(
                "{target} no longer mounts {origin}, so its data stays behind on {node}; restore \
                 the mount, or copy the data first"
            )
        })
    }
}

/// The volume or host path that a recorded or stated source names. Templates stay as they are.
pub(crate) fn locate(source: &str, base: &str) -> Origin {
    if source.starts_with(['/', '.']) {
        Origin::Path(files::join(base, source))
    } else {
        Origin::Volume(source.to_owned())
    }
}
