//! Finds the services of the project that the Compose files no longer define.

use std::collections::BTreeMap;

use api::error::{Failure, told};
use api::text::some_of;

use super::data;
use super::observed::{self, Observed};
use super::seats::runs;
use crate::model::{Container, Orphan, Plan, Project, Scope, World};

/// Adds the orphans to the plan if it prunes, and otherwise a notice.
pub(super) fn plan(
    project: &Project,
    world: &World,
    scope: &Scope,
    services: &[&Observed<'_>],
    plan: &mut Plan,
) -> Result<(), Failure> {
    let is_whole = scope.services.is_empty() && !scope.local_only;
    let mut kept = Vec::new();
    for (name, containers) in find(project, world) {
        let key = containers.first().map_or(&name, |container| &container.service).clone();
        let successor = services.iter().find(|of| takes_over(of, &containers));
        if is_whole && scope.prune {
            let early = successor.is_some() || world.publishing.contains(&name);
            plan.notices.extend(unreachable(world, &name));
            plan.orphans.push(Orphan { key, containers, early });
        } else if let Some(successor) = successor {
            let (old, new) = (told(&key), successor.key);
            return Err(Failure::new(format!("{new} would write to data that {old} is using"))
                .because_of(format!("{old} still runs, but the Compose files no longer define it"))
                .hint(format!("stop {old}, or run `overlayd up --prune` for the whole project")));
        } else {
            kept.push(told(&key));
        }
    }
    if is_whole && !kept.is_empty() {
        let kept = some_of(&kept);
        plan.notices.push(format!("{kept}: no longer in the Compose files; remove with --prune"));
    }
    Ok(())
}

/// The containers of each orphan, by its key in lower case.
fn find(project: &Project, world: &World) -> BTreeMap<String, Vec<Container>> {
    let deployed = world.deployments.iter().filter(|(_, deployment)| !deployment.nodes.is_empty());
    let recorded = deployed.map(|(name, _)| name).chain(world.backends.keys());
    let mut found: BTreeMap<_, _> = recorded.map(|name| (name.clone(), Vec::new())).collect();
    for container in observed::containers(world) {
        found.entry(container.service.to_lowercase()).or_default().push(container.clone());
    }
    for key in &project.defined {
        found.remove(&key.to_lowercase());
    }
    found
}

/// Whether a service is about to write to the data of running containers, as after a renaming.
fn takes_over(of: &Observed<'_>, containers: &[Container]) -> bool {
    let mut written = of.service.mounts.iter().filter(|mount| mount.writable);
    of.is_selected
        && of.containers.is_empty()
        && written.any(|mount| containers.iter().any(|it| runs(it) && data::uses(it, mount)))
}

/// A notice if the orphan has containers on a node that is down.
fn unreachable(world: &World, name: &str) -> Option<String> {
    let counts = world.deployments.get(name).map(|it| &it.nodes).or(world.backends.get(name))?;
    let mut down = world.nodes.values().filter(|node| node.inventory.is_none());
    let node = &down.find(|node| counts.contains_key(&node.name))?.name;
    Some(format!("{name}: {node} is down; run `overlayd up --prune` when it is back"))
}
