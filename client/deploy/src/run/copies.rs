//! Checks the copied files of the containers that have the current version. Modes are corrected in
//! place. A container whose files are missing is replaced.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::text::some_of;

use super::fleet::Fleet;
use crate::files::Bundle;
use crate::files::comparison::{Change, Comparison};
use crate::model::{Container, Kind, Plan, Project, Service, State, World};
use crate::output::all;
use crate::plan::mounts::Origin;

/// One upload of a service's files. The containers that one run creates on a host share it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Location {
    key: String,
    node: String,
    directory: String,
}

impl Location {
    /// The copy that a container mounts, if the container has the service's version and needs it.
    fn for_container(container: &Container, project: &Project) -> Option<Self> {
        let service = project.services.get(&container.service)?;
        let is_current = !container.parked && container.version.as_ref() == Some(&service.version);
        if !is_current || has_finished(service, container) {
            return None;
        }
        let link = service.socket.as_ref().map(|socket| &socket.link.directory);
        let mut targets = service.files.iter().map(|file| &file.target).chain(link);
        let source = targets.find_map(|target| container.binds.get(target))?;
        let Origin::Copy(directory) = Origin::for_path(source) else { return None };
        Some(Self { key: service.key.clone(), node: container.node.clone(), directory })
    }
}

fn has_finished(service: &Service, container: &Container) -> bool {
    service.kind != Kind::Server && container.state == State::Exited(0) && !container.is_standby()
}

/// The state of the copies before a run.
#[derive(Default)]
pub(super) struct Copies {
    found: BTreeMap<Location, Comparison>,
    /// Whether the run has begun to change permissions.
    is_applied: Cell<bool>,
}

impl Copies {
    /// Inspects the copies of the sealed services in `bundles`, and sets
    /// [`Container::lacks_files`].
    pub(super) async fn inspect(
        fleet: &Fleet,
        project: &Project,
        bundles: &BTreeMap<String, Bundle>,
        world: &mut World,
    ) -> Result<Self, Failure> {
        let selected =
            world.all_containers().filter(|container| bundles.contains_key(&container.service));
        let locations =
            selected.filter_map(|container| Location::for_container(container, project));
        let compared = BTreeSet::from_iter(locations).into_iter().map(async |location| {
            let host = fleet.host(&location.node)?;
            let comparison =
                host.compare_copy(&location.directory, &bundles[&location.key]).await?;
            Ok((location, comparison))
        });
        let found = BTreeMap::from_iter(all(compared).await?);
        for inventory in world.nodes.values_mut().flat_map(|node| &mut node.inventory) {
            for container in inventory.containers.iter_mut().chain(&mut inventory.standbys) {
                let Some(location) = Location::for_container(container, project) else { continue };
                // Its mounts outlast their sources, and a replacement would repeat its work.
                let is_running_job = project.services[&location.key].kind == Kind::Job
                    && container.state == State::Running;
                container.lacks_files =
                    !is_running_job && found.get(&location) == Some(&Comparison::Incomplete);
            }
        }
        Ok(Self { found, is_applied: Cell::new(false) })
    }

    /// Adds the changes to the plan, and notices about what cannot be checked or applied.
    pub(super) fn describe(&self, plan: &mut Plan) {
        let mut notices = BTreeSet::new();
        for (Location { key, node, .. }, comparison) in &self.found {
            match comparison {
                Comparison::Unknown => {
                    notices.insert(format!(
                        "{key}: the permissions of its files on {node} were not checked; that needs \
                         `stat` and `xargs` there, and root or the SSH user who copied them"
                    ));
                }
                Comparison::Complete { unapplied_paths, .. } if !unapplied_paths.is_empty() => {
                    notices.insert(format!(
                        "{key}: the owner or mode of {} on {node} stays, although the source has \
                         another; a container that these files create gets the source's",
                        some_of(unapplied_paths)
                    ));
                }
                Comparison::Complete { .. } | Comparison::Incomplete => {}
            }
        }
        plan.notices.extend(notices);
        for (Location { key, node, .. }, Change { old, new, targets, .. }) in self.changes() {
            let line =
                format!("change the permissions of {} on {node}: {old} -> {new}", some_of(targets));
            plan.file_changes.entry(key.clone()).or_default().insert(line);
        }
    }

    pub(super) async fn apply(&self, fleet: &Fleet) -> Result<(), Failure> {
        self.is_applied.set(true);
        let applied = self.changes().map(async |(Location { node, directory, .. }, change)| {
            fleet.host(node)?.set_permissions(directory, &change.paths, change.new).await
        });
        all(applied).await.map(drop)
    }

    /// Undoes [`Self::apply`].
    pub(super) async fn restore(&self, fleet: &Fleet) -> Result<(), Failure> {
        if !self.is_applied.get() {
            return Ok(());
        }
        let restored = self.changes().map(async |(Location { node, directory, .. }, change)| {
            fleet.host(node)?.set_permissions(directory, &change.paths, change.old).await
        });
        all(restored).await.map(drop)
    }

    fn changes(&self) -> impl Iterator<Item = (&Location, &Change)> {
        self.found.iter().flat_map(|(location, comparison)| {
            let changes = match comparison {
                Comparison::Complete { changes, .. } => changes.as_slice(),
                Comparison::Incomplete | Comparison::Unknown => &[],
            };
            changes.iter().map(move |change| (location, change))
        })
    }
}
