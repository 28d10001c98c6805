//! Decides which anonymous volumes are deleted with a container.
//!
//! `disposable` can change without a restart, so a container's labels are not enough. The files
//! decide about the anonymous mounts that they have, and the service's record about the others. In
//! doubt, a volume stays.

use std::collections::BTreeSet;

use api::compose::STATELESS;
use api::error::escape_untrusted;

use super::observed::Observed;
use crate::model::{Container, Project, Service, World};
use crate::render::mount_label::MountLabel;

/// What the user has declared about a project's volumes.
#[derive(Clone, Copy)]
pub(crate) struct Disposal<'a> {
    /// The files that are deployed, or `None` if the project is removed.
    pub(crate) project: Option<&'a Project>,
    /// The state before the run.
    pub(crate) world: &'a World,
}

impl<'a> Disposal<'a> {
    /// The volumes of `container` to delete, unless another container still has them.
    pub(crate) fn volumes(self, container: &Container) -> Vec<&str> {
        let names = container.volumes.values().map(String::as_str);
        names.filter(|name| self.includes(container, name)).collect()
    }

    /// The plan's lines about the volumes that are deleted with `container`.
    pub(crate) fn describe(self, container: &Container) -> Vec<String> {
        let anonymous = MountLabel::for_container(container).anonymous;
        let deleted = container.volumes.iter().filter(|(target, name)| {
            self.includes(container, name) || container.is_standby() && anonymous.contains(*target)
        });
        let lines = deleted.map(|(target, name)| {
            escape_untrusted(&format!("delete volume {name} of {target} on {}", container.node))
        });
        lines.collect()
    }

    /// Whether `volume` of `container` is disposable for every container that has it.
    pub(crate) fn includes(self, container: &Container, volume: &str) -> bool {
        let mut mounts = self.services().flat_map(|service| &service.mounts);
        if !is_generated(volume) || mounts.any(|mount| mount.source.name() == Some(volume)) {
            return false;
        }
        let neighbours = self.world.all_containers().filter(|other| other.node == container.node);
        let mut holders = Vec::from_iter(neighbours.chain([container]));
        holders.retain(|holder| holder.volumes.values().any(|name| name == volume));
        // A container with `volumes_from` leaves the decision to the volume's owner.
        let mut owners = holders.clone();
        owners.retain(|holder| holders.iter().all(|other| !holder.shares.contains(&other.id)));
        !owners.is_empty()
            && owners.iter().all(|owner| {
                let mut mounts = owner.volumes.iter().filter(|(_, name)| *name == volume);
                mounts.all(|(target, _)| self.is_declared(owner, target))
            })
    }

    fn is_declared(self, container: &Container, target: &str) -> bool {
        let label = MountLabel::for_container(container);
        let service = self.service(&container.service);
        if !label.anonymous.contains(target) {
            // The owner of a borrowed volume may have been removed first.
            let is_borrowed = container.tag().is_some() && !label.digests.contains_key(target);
            let owners = service.into_iter().flat_map(|service| &service.shares);
            let mut owners = owners.filter_map(|key| self.service(key)).peekable();
            return is_borrowed
                && owners.peek().is_some()
                && owners.all(|owner| owner.starts_fresh(target));
        }
        if let Some(service) = service
            && service.anonymous_targets().any(|own| own == target)
        {
            return service.starts_fresh(target);
        }
        // The label is outdated if the record has data. A run that has parked the container may
        // have cleared that entry already.
        let is_stateless = container.label(STATELESS).is_some() && !container.parked;
        // A rollout writes no record.
        let record = self.world.deployments.get(&container.service);
        record.filter(|_| container.by_up).is_some_and(|record| {
            record.disposable.contains(target)
                || is_stateless && !record.data.contains_key(&container.node)
        })
    }

    fn services(self) -> impl Iterator<Item = &'a Service> {
        self.project.into_iter().flat_map(|project| project.services.values())
    }

    fn service(self, key: &str) -> Option<&'a Service> {
        self.services().find(|service| service.key.eq_ignore_ascii_case(key))
    }
}

/// Whether Docker has chosen a volume's name.
pub(crate) fn is_generated(volume: &str) -> bool {
    volume.len() == 64 && volume.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The disposable paths to record after a run. A path that is no longer mounted stays, because old
/// containers are removed after the record is written.
pub(super) fn paths_after(of: &Observed<'_>) -> BTreeSet<String> {
    let mut paths = of.deployment.map(|before| before.disposable.clone()).unwrap_or_default();
    for target in of.service.anonymous_targets() {
        if of.service.starts_fresh(target) {
            paths.insert(target.clone());
        } else {
            paths.remove(target);
        }
    }
    paths
}

/// The paths that are disposable in both versions. A rollback keeps this record.
pub(super) fn paths_during(of: &Observed<'_>) -> BTreeSet<String> {
    let has_unseen_data =
        of.deployment.is_some_and(|before| before.data.keys().any(|node| of.is_down(node)));
    let mut paths = paths_after(of);
    paths.retain(|path| {
        let is_mounted = of.containers.iter().any(|container| container.volumes.contains_key(path));
        of.deployment.is_some_and(|before| before.disposable.contains(path))
            || !is_mounted && !has_unseen_data
    });
    paths
}

/// The volume that the replacement of `old` finds at `target`, unless it starts fresh.
///
/// If an unfinished run gave `old` a fresh volume, that is the one of the container before it. The
/// previous files thereby get their data back.
pub(super) fn handed_over(of: &Observed<'_>, old: &Container, target: &str) -> Option<String> {
    let superseded = MountLabel::for_container(old).superseded.remove(target);
    let is_held =
        |name: &String| of.containers.iter().any(|other| other.volumes.get(target) == Some(name));
    let volume = superseded.filter(is_held).or_else(|| old.volumes.get(target).cloned())?;
    // `volumes_from` supplies a borrowed volume, or the fresh one that takes its place.
    let mut owners = of.world.all_containers().filter(|owner| old.shares.contains(&owner.id));
    let is_borrowed = !of.service.settings().volumes_from.is_empty()
        && owners.any(|owner| {
            of.service.shares.contains(&owner.service) && owner.volumes.get(target) == Some(&volume)
        });
    (!is_borrowed).then_some(volume)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::{Inventory, Node, Snapshot, Source};
    use crate::plan::simulation::stateful;
    use crate::render::mount_label::MOUNTS_LABEL;

    #[test]
    fn owner_decides_about_a_borrowed_volume() {
        let container = |key: &str| {
            let mounts = r#"{"anonymous": ["/data"], "digests": {"/data": ""}}"#;
            let labels = json!({MOUNTS_LABEL: mounts});
            Container {
                id: key.into(),
                service: key.into(),
                volumes: [("/data".into(), "ab".repeat(32))].into(),
                snapshot: Snapshot::new(json!({"Config": {"Labels": labels}})),
                ..Container::default()
            }
        };
        let sidecar = Container { shares: ["db".into()].into(), ..container("sidecar") };
        let containers = vec![container("db"), sidecar.clone()];
        let inventory = Some(Inventory { containers, ..Inventory::default() });
        let nodes = [(String::new(), Node { inventory, ..Node::default() })].into();
        let world = World { nodes, ..World::default() };
        for (listing, deleted) in [("db", 1), ("sidecar", 0)] {
            let services =
                ["db", "sidecar"].map(|key| (key.into(), stateful(key, 1, Source::Anonymous)));
            let mut project = Project { services: services.into(), ..Project::default() };
            let service = project.services.get_mut(listing).expect("a service");
            service.deploy.disposable.insert("/data".into());
            let disposal = Disposal { project: Some(&project), world: &world };
            assert_eq!(disposal.volumes(&sidecar).len(), deleted, "{listing}");
        }
    }
}
