//! Describes what a plan does to mounts, and reports its effects on data.
//!
//! The comparison runs after planning and changes no step. [`MountQueries`] says what to read from
//! a host, [`Storage`] holds the answers, and [`describe`] adds the findings to the plan.

mod compare;
mod mounted;
mod recorded;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use api::text::some_of;

use self::compare::Replacement;
pub(crate) use self::mounted::{Mounted, Mounts, Origin};
pub(crate) use self::recorded::DroppedSource;
use self::recorded::dropped_sources;
pub(super) use self::recorded::locate;
use super::disposable::Disposal;
use super::{data, observed, seniority};
use crate::model::{Container, Kind, New, Plan, Project, Scope, Service, ServicePlan, World};
use crate::templates::swarm::{Task, instance};
use crate::view::{self, texts};

/// What to read from one host.
#[derive(Debug, Default)]
pub(crate) struct MountQueries<'a> {
    /// The containers that are replaced or removed with their service.
    pub(crate) containers: Vec<&'a Container>,
    /// The existing volumes that the files define.
    pub(crate) volumes: BTreeSet<String>,
    /// The host paths that should hold data.
    pub(crate) paths: BTreeSet<String>,
}

/// A host's answers to the [`MountQueries`].
#[derive(Debug, Default)]
pub(crate) struct Storage {
    /// Mounts by container ID.
    pub(crate) containers: BTreeMap<String, Mounts>,
    pub(crate) volumes: BTreeMap<String, Volume>,
    pub(crate) missing_paths: BTreeSet<String>,
}

/// The settings that a volume was created with. Options may contain passwords.
#[derive(Debug, Default)]
pub(crate) struct Volume {
    pub(crate) driver: String,
    pub(crate) options: BTreeMap<String, String>,
    pub(crate) labels: BTreeMap<String, String>,
}

impl<'a> MountQueries<'a> {
    pub(crate) fn for_node(
        node: &str,
        project: &'a Project,
        world: &World,
        plan: &'a Plan,
    ) -> Self {
        let mut questions = Self::default();
        let mut leaving = Vec::from_iter(plan.orphans.iter().flat_map(|orphan| &orphan.containers));
        for planned in plan.waves.iter().flatten() {
            let service = &project.services[&planned.key];
            leaving.extend(replacements(service, planned).into_iter().map(|(old, _)| old));
            for dropped in dropped_sources(project, planned, world, node) {
                questions.paths.extend(dropped.path());
            }
            let Some(base) = planned.bases.get(node) else { continue };
            for service in instances(service, planned, world, node) {
                let names = defined_volumes(&service).map(|(name, _)| name.to_owned());
                questions.volumes.extend(names.filter(|name| has_volume(world, node, name)));
                let is_returning = is_fresh(planned, world, node)
                    && !former_nodes(planned, world, node).is_empty();
                for (target, mount) in mounted::wanted(&service, base) {
                    let Some(path) = mount.data_path(base) else { continue };
                    for (old, _) in replacements(&service, planned) {
                        let before = old.binds.get(&target);
                        if before != Some(&path) {
                            questions.paths.insert(path.clone());
                            questions.paths.extend(before.filter(|_| old.node == node).cloned());
                        }
                    }
                    if is_returning {
                        questions.paths.insert(path);
                    }
                }
            }
        }
        leaving.retain(|container| container.node == node);
        questions.containers = leaving;
        questions
    }
}

/// Sets the plan's `mount_changes`, and adds warnings and refusals. `storage` has the answers by
/// node.
pub(crate) fn describe(
    project: &Project,
    world: &World,
    scope: &Scope,
    storage: &BTreeMap<String, Storage>,
    plan: &mut Plan,
) {
    let mounts = |old: &Container| storage.get(&old.node)?.containers.get(&old.id);
    let disposal = Disposal { project: Some(project), world };
    let mut reports = Vec::new();
    for planned in plan.waves.iter().flatten() {
        let service = &project.services[&planned.key];
        let mut report = Report::default();
        for (container, new) in replacements(service, planned) {
            let (node, slot) = new.place();
            if let Some((old, base)) = mounts(container).zip(planned.bases.get(node)) {
                let service = &*instance(service, Task::planned(&world.nodes[node], slot));
                let storage = storage.get(node);
                let replacement = Replacement {
                    project,
                    world,
                    scope,
                    service,
                    container,
                    old,
                    node,
                    base,
                    storage,
                    has_sibling: !service.uses_slot
                        && planned.after.nodes.contains_key(&container.node),
                };
                replacement.compare(&mut report);
            }
        }
        for (node, storage) in storage.iter().filter(|(node, _)| planned.bases.contains_key(*node))
        {
            for slot in instance_slots(service, planned, node) {
                let task = Task::planned(&world.nodes[node], slot);
                let service = instance(service, task);
                check_settings(&service, scope, node, storage, &mut report);
                if is_fresh(planned, world, node) {
                    check_data(&service, planned, world, scope, task, storage, &mut report);
                }
            }
        }
        for node in recorded_data(planned, world) {
            for dropped in dropped_sources(project, planned, world, node) {
                if let Some(text) = dropped.describe(world, node, storage.get(node)) {
                    // A copied file has what the project says.
                    let is_copied = service.files.iter().any(|file| file.target == dropped.target);
                    report.add_loss_or_warning(!is_copied, text);
                }
            }
        }
        if let Some(socket) = &service.socket
            && planned.bases.keys().any(|node| planned.creates_on(node))
        {
            report.line(socket.describe());
        }
        for line in planned.removals().flat_map(|old| disposal.describe(old)) {
            report.line(line);
        }
        plan.mount_changes.insert(planned.key.clone(), mem::take(&mut report.lines));
        reports.push((planned.key.clone(), report));
    }
    for orphan in &plan.orphans {
        let mut report = Report::default();
        for container in &orphan.containers {
            let old = mounts(container).into_iter().flat_map(|old| old.by_target.values());
            let old = old.filter(|mount| !mount.is_disposable(container, disposal));
            for mount in old.filter(|mount| mount.is_abandoned(container, project)) {
                let origin = &mount.origin;
                let node = &container.node;
                report.warn(format!(
                    "its data stays in {origin} on {node}, which no service mounts; mount it in \
                     another service, or delete it there if it is not needed"
                ));
            }
        }
        let deletions = orphan.containers.iter().flat_map(|old| disposal.describe(old));
        plan.mount_changes.entry(orphan.key.clone()).or_default().extend(deletions);
        reports.push((orphan.key.clone(), report));
    }
    for (key, report) in reports {
        plan.warnings.extend(report.warnings.iter().map(|text| format!("{key}: {text}")));
        plan.volume_conflicts.extend(report.conflicts.iter().map(|text| format!("{key}: {text}")));
        plan.add_data_losses(&key, report.losses);
    }
}

/// The forms that templates give a service in its containers on `node`.
pub(crate) fn instances<'a>(
    service: &'a Service,
    planned: &ServicePlan,
    world: &World,
    node: &str,
) -> Vec<Cow<'a, Service>> {
    instance_slots(service, planned, node)
        .into_iter()
        .map(|slot| instance(service, Task::planned(&world.nodes[node], slot)))
        .collect()
}

/// The slots on `node`, or only `None` if the service's templates do not use them.
fn instance_slots(service: &Service, planned: &ServicePlan, node: &str) -> BTreeSet<Option<u32>> {
    if service.uses_slot { planned.slots_on(node) } else { [None].into() }
}

/// The named volumes and the host paths of a new container. Relative paths start at `base`.
pub(crate) fn sources(service: &Service, base: &str) -> Vec<String> {
    let wanted = mounted::wanted(service, base);
    wanted.values().filter_map(|mount| mount.origin.name().map(str::to_owned)).collect()
}

/// The findings about one service. Replicas often give the same text, which appears once.
#[derive(Default)]
struct Report {
    lines: Vec<String>,
    warnings: Vec<String>,
    losses: BTreeSet<String>,
    conflicts: BTreeSet<String>,
}

impl Report {
    fn line(&mut self, text: String) {
        if !self.lines.contains(&text) {
            self.lines.push(text);
        }
    }

    fn warn(&mut self, text: String) {
        if !self.warnings.contains(&text) {
            self.warnings.push(text);
        }
    }

    fn add_loss_or_warning(&mut self, is_loss: bool, text: String) {
        if is_loss {
            self.losses.insert(text);
        } else {
            self.warn(text);
        }
    }
}

/// Reports existing volumes that differ from their definitions. Values are never shown.
fn check_settings(
    service: &Service,
    scope: &Scope,
    node: &str,
    storage: &Storage,
    report: &mut Report,
) {
    for (name, defined) in defined_volumes(service) {
        let Some(volume) = storage.volumes.get(name) else { continue };
        let driver = defined.driver.unwrap_or("local");
        let mut keys = Vec::new();
        if driver.trim_end_matches(":latest") != volume.driver.trim_end_matches(":latest") {
            keys.push("`driver`");
        }
        if texts(&defined.driver_opts) != volume.options {
            keys.push("`driver_opts`");
        }
        if !keys.is_empty() {
            let keys = keys.join(" and ");
            let difference = format!("volume {name} on {node} was created with other {keys}");
            let is_stated = defined.driver.is_some() || !texts(&defined.driver_opts).is_empty();
            // A saved release cannot be corrected.
            if is_stated && !scope.is_replay {
                report.conflicts.insert(difference);
            } else {
                report.warn(format!("{difference}, and keeps them"));
            }
        }
        // No file states the stack's own label, and a volume that the user has made lacks it.
        let mut labels = texts(&defined.labels);
        labels.remove("com.docker.stack.namespace");
        if labels.iter().any(|(key, value)| volume.labels.get(key) != Some(value)) {
            report.line(format!("keep the old `labels` of volume {name} on {node}"));
            report.warn(format!(
                "volume {name} on {node} was created with other `labels`, and Docker cannot change \
                 a volume, so the file's are not applied"
            ));
        }
    }
}

/// Reports the empty mounts of a task on a node where its service has no container.
fn check_data(
    service: &Service,
    planned: &ServicePlan,
    world: &World,
    scope: &Scope,
    task: Task<'_>,
    storage: &Storage,
    report: &mut Report,
) {
    let node = task.node.name.as_str();
    let is_known = recorded_data(planned, world).next().is_some();
    let former = if is_added_slot(planned, world, task.slot) {
        Vec::new()
    } else {
        former_nodes(planned, world, node)
    };
    let base = &planned.bases[node];
    let wanted = mounted::wanted(service, base).into_iter();
    for (target, mount) in wanted.filter(|(target, _)| !service.deploy.is_portable(target)) {
        let (is_empty, remedy) = match &mount.origin {
            Origin::Volume(name) => (
                !has_volume(world, node, name) && !is_backed_elsewhere(service, name),
                "if it was renamed, use the old name; if it was deleted, restore a backup first",
            ),
            Origin::Path(path) => (
                storage.missing_paths.contains(path),
                "if it was moved, use the old path; if it was deleted, restore a backup first",
            ),
            Origin::Anonymous(_) => (
                world.unclaimed(&service.key, node).all(|volume| volume.target != target)
                    && !world
                        .swarm_tasks(&service.key)
                        .iter()
                        .any(|task| task.node == node && task.volumes.contains_key(&target)),
                "if the old volume still exists, find it with `docker volume ls`, and mount it by \
                 name",
            ),
            Origin::Copy(_) | Origin::Tmpfs => continue,
        };
        if is_empty && is_known {
            report.line(format!("start with an empty {target} on {node}"));
        }
        let record = world.deployments.get(&service.key);
        if is_empty && !former.is_empty() && !data::is_new_path(service, record, &target) {
            let origin = &mount.origin;
            let is_loss = is_loss(service, origin, &former, world, scope);
            let former = some_of(&former);
            report.add_loss_or_warning(is_loss, format!(
                "{target} starts empty on {node}, in {origin}, although the service is recorded \
                 as having data on {former}; {remedy}"
            ));
        }
    }
}

/// Whether an empty mount loses what the service had on the `former` nodes.
fn is_loss(
    service: &Service,
    origin: &Origin,
    former: &[&String],
    world: &World,
    scope: &Scope,
) -> bool {
    let Some(record) = world.deployments.get(&service.key) else { return false };
    if !matches!(origin, Origin::Anonymous(_)) {
        let mut nodes = former.iter().map(|node| world.nodes.get(*node));
        return !nodes.all(|node| node.is_some_and(|node| seniority::is_announced(record, node)));
    }
    // A prune detaches the volume of a container that an unfinished run has not started.
    if record.unfinished && former.iter().all(|node| !record.containers.contains_key(*node)) {
        return false;
    }
    // An additional replica and a job's run get new anonymous volumes. So does a removed service
    // whose volumes the user has deleted.
    let is_replaced = former.iter().any(|node| record.nodes.contains_key(*node));
    let is_defined = world.backends.contains_key(&service.key) || scope.is_replay;
    service.kind != Kind::Job && (is_replaced || record.nodes.is_empty() && is_defined)
}

/// The recorded nodes whose data a new container on `node` stands in for: `node` itself, or else
/// those that drop out of the record because their data is gone.
fn former_nodes<'a>(planned: &ServicePlan, world: &'a World, node: &str) -> Vec<&'a String> {
    let recorded = || recorded_data(planned, world);
    match recorded().find(|recorded| *recorded == node) {
        Some(own) => vec![own],
        None => recorded().filter(|other| !planned.after.data.contains_key(*other)).collect(),
    }
}

fn recorded_data<'a>(
    planned: &ServicePlan,
    world: &'a World,
) -> impl Iterator<Item = &'a String> + use<'a> {
    let deployment = world.deployments.get(&planned.key);
    deployment.into_iter().flat_map(|deployment| deployment.data.keys())
}

/// Whether the plan creates a container on `node`, where the service has none.
fn is_fresh(planned: &ServicePlan, world: &World, node: &str) -> bool {
    let mut here = observed::containers(world).filter(|container| container.node == node);
    planned.creates_on(node)
        && !here.any(|container| container.service.eq_ignore_ascii_case(&planned.key))
}

/// Whether a slot is new, and replaces none of the recorded ones. It has no data to lose.
fn is_added_slot(planned: &ServicePlan, world: &World, slot: Option<u32>) -> bool {
    let Some((record, slot)) = world.deployments.get(&planned.key).zip(slot) else { return false };
    let stays = |(other, node): (&u32, &String)| planned.after.slots.get(other) == Some(node);
    !record.slots.is_empty() && !record.slots.contains_key(&slot) && record.slots.iter().all(stays)
}

/// The containers that are replaced, each with its successor.
fn replacements<'a>(service: &Service, planned: &'a ServicePlan) -> Vec<(&'a Container, &'a New)> {
    let pairs = planned.steps.iter().filter_map(|step| step.old.as_ref().zip(step.new.as_ref()));
    pairs
        .map(|(old, new)| (parked_in_place(service, planned, old, new).unwrap_or(old), new))
        .collect()
}

/// The container that an interrupted run has parked in the place of `new`, if `old` is a surplus
/// replica with the same mounts on another node. `new` continues on the parked one's data.
fn parked_in_place<'a>(
    service: &Service,
    planned: &'a ServicePlan,
    old: &Container,
    new: &New,
) -> Option<&'a Container> {
    let (node, slot) = new.place();
    let mut named = service.data_mounts().filter(|mount| mount.source.name().is_some());
    if old.node == node || !named.all(|mount| data::uses(old, mount)) {
        return None;
    }
    planned.garbage.iter().find(|other| other.parked && other.node == node && other.slot == slot)
}

/// The volumes of a service that are not external, by their Docker names.
fn defined_volumes(service: &Service) -> impl Iterator<Item = (&str, view::Volume<'_>)> {
    let defined = service.volume_definitions().into_values().filter(|volume| !volume.external);
    defined.filter_map(|volume| Some((volume.name?, volume)))
}

/// Whether a new volume of this name shows existing storage, such as an NFS export.
fn is_backed_elsewhere(service: &Service, name: &str) -> bool {
    let mut volumes = defined_volumes(service);
    volumes.any(|(other, volume)| other == name && volume.device().is_some())
}

fn has_volume(world: &World, node: &str, name: &str) -> bool {
    let inventory = world.nodes.get(node).and_then(|node| node.inventory.as_ref());
    inventory.is_some_and(|inventory| inventory.volumes.contains(name))
}
