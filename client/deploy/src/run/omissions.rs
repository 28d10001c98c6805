//! Names what a plan leaves out, although the user may expect it.

use std::collections::BTreeMap;
use std::path::Path;

use api::error::Failure;
use api::text::some_of;

use crate::files::{self, Bundle, Widening};
use crate::host::Host;
use crate::model::{Container, Plan, Project, ServiceName, Source, World};

/// Notices about nodes that are down, and drained containers.
pub(super) fn notices(project: &Project, world: &World, plan: &Plan) -> Vec<String> {
    let down = world.nodes.values().filter(|node| node.inventory.is_none());
    let mut notices: Vec<_> = down
        .filter(|node| crate::plan::concerns(project, world, &node.name))
        .map(|node| format!("{} is {}, so the plan leaves it out", node.name, node.absence))
        .collect();
    for planned in plan.waves.iter().flatten() {
        // The drain is manual, or that of an interrupted run that the record does not show.
        let inventories = world.nodes.values().flat_map(|node| &node.inventory);
        let drained = inventories.flat_map(|host| &host.containers).filter(|container| {
            container.draining && container.service == planned.key && planned.steps.is_empty()
        });
        notices.extend(drained.map(|container @ Container { service, node, id, .. }| {
            let name = container.replica();
            format!(
                "{service}: {name} on {node} is drained and gets no traffic; to end that, run \
                 `overlayd service drain {}_{} {id:.12} --undo`",
                project.name,
                ServiceName::new(service)
            )
        }));
    }
    notices
}

/// Notices that say where the relative mounts that `host` lacks will be. The project's `directory`
/// is on no host.
pub(super) async fn new_mounts(
    host: &Host,
    project: &Project,
    plan: &Plan,
    directory: &Path,
) -> Result<Vec<String>, Failure> {
    let node = &host.name;
    let mut notices = Vec::new();
    for planned in plan.waves.iter().flatten() {
        let Some(base) = planned.bases.get(node) else { continue };
        for mount in &project.services[&planned.key].mounts {
            let Source::Relative(path) = &mount.source else { continue };
            let there = files::join(base, path);
            if !host.lacks(&there).await.map_err(host.cannot(&format!("look for {there}")))? {
                continue;
            }
            let content = if directory.join(path).is_file() {
                "a copy; if the container cannot write to it, change its owner there"
            } else {
                "an empty directory"
            };
            let key = &planned.key;
            notices.push(format!("{key}: {path} is {there} on {node}, and starts as {content}"));
        }
    }
    Ok(notices)
}

/// Notices about the files that the plan copies with wider permissions than their sources have.
pub(super) fn wider_permissions(
    hosts: &[Host],
    bundles: &BTreeMap<String, Bundle>,
    plan: &Plan,
) -> Vec<String> {
    let mut nodes: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for planned in plan.waves.iter().flatten() {
        for host in hosts.iter().filter(|host| planned.creates_on(&host.name)) {
            let widenings = bundles[&planned.key].widenings();
            for (target, Widening { source_mode, mode }) in widenings {
                let case = (&planned.key, target, source_mode, mode);
                nodes.entry(case).or_default().push(&host.name);
            }
        }
    }
    let notices = nodes.into_iter().map(|((key, target, source_mode, mode), nodes)| {
        format!(
            "{key}: {target} gets wider permissions than its source on {}: {mode:04o} instead of \
             {source_mode:04o}; to restrict it, state its `mode` and `uid`",
            some_of(&nodes)
        )
    });
    notices.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Node, Service};

    #[test]
    fn down_nodes_are_named() {
        let services = [("web".into(), Service::default())].into();
        let project = Project { services, ..Project::default() };
        let nodes = [("h3".into(), Node { name: "h3".into(), ..Node::default() })].into();
        let world = World { local: "h1".into(), nodes, ..World::default() };
        let notices = notices(&project, &world, &Plan::default());
        assert_eq!(notices, ["h3 is down, so the plan leaves it out"]);
    }
}
