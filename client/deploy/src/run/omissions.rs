//! Names what a plan leaves out, although the user may expect it.

use std::collections::BTreeMap;
use std::path::Path;

use api::error::Failure;
use api::text::some_of;

use crate::files::{self, Bundle, Widening};
use crate::host::Host;
use crate::model::{Container, Plan, Project, ServiceName, Source, World};

/// Notices about nodes that are down, drained containers, and files in the project's `directory`
/// that other nodes do not get. With `is_remote`, that directory is on no node.
pub(super) fn notices(
    project: &Project,
    world: &World,
    plan: &Plan,
    directory: &Path,
    is_remote: bool,
) -> Vec<String> {
    let down = world.nodes.values().filter(|node| node.inventory.is_none());
    let mut notices: Vec<_> = down
        .filter(|node| crate::plan::concerns(project, world, &node.name))
        .map(|node| format!("{} is down, so the plan leaves it out", node.name))
        .collect();
    for planned in plan.waves.iter().flatten() {
        // The drain is manual or, below protocol level 6, that of an interrupted run.
        let inventories = world.nodes.values().flat_map(|node| &node.inventory);
        let drained = inventories.flat_map(|host| &host.containers).filter(|container| {
            container.draining && container.service == planned.key && planned.steps.is_empty()
        });
        notices.extend(drained.map(|Container { service, name, node, id, .. }| {
            format!(
                "{service}: {name} on {node} is drained and gets no traffic; to end that, run \
                 `overlayd service drain {}_{} {id:.12} --undo`",
                project.name,
                ServiceName::new(service)
            )
        }));
        let nodes = planned.after.nodes.keys();
        let others = Vec::from_iter(nodes.filter(|node| is_remote || **node != world.local));
        for mount in &project.services[&planned.key].mounts {
            if let Source::Relative(path) = &mount.source
                && (mount.writable || is_remote)
                && !others.is_empty()
                && has_content(&directory.join(path))
            {
                let key = &planned.key;
                let others = some_of(&others);
                let (why, remedy) = match mount.writable {
                    true => ("is writable", "add `:ro`"),
                    false => ("overlaps a writable mount", "separate them"),
                };
                notices.push(format!(
                    "{key}: {path} {why}, so it counts as data and is not kept in sync on \
                     {others}; {remedy} to deploy this host's version"
                ));
            }
        }
    }
    notices
}

/// Notices about the mounts that have content in `directory`, but would be empty on `host`.
/// With `is_remote`, every relative mount that is new there is named.
pub(super) async fn empty_mounts(
    host: &Host,
    project: &Project,
    plan: &Plan,
    directory: &Path,
    is_remote: bool,
) -> Result<Vec<String>, Failure> {
    let mut notices = Vec::new();
    for (path, notice) in uncopied(&host.name, project, plan, directory, is_remote) {
        if host.lacks(&path).await.map_err(host.cannot(&format!("look for {path}")))? {
            notices.push(notice);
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
            let widenings = bundles[&planned.key].widenings(host.sets_owners());
            for (target, Widening { source_mode, mode }) in widenings {
                let case = (&planned.key, target, source_mode, mode);
                nodes.entry(case).or_default().push(&host.name);
            }
        }
    }
    let notices = nodes.into_iter().map(|((key, target, source_mode, mode), nodes)| {
        format!(
            "{key}: {target} gets wider permissions than its source on {}: {mode:04o} instead of \
             {source_mode:04o}; to restrict it, use a secret or config with `mode` and `uid`",
            some_of(&nodes)
        )
    });
    notices.collect()
}

/// The paths on `node` that do not get their content, each with the notice for its absence.
fn uncopied(
    node: &str,
    project: &Project,
    plan: &Plan,
    directory: &Path,
    is_remote: bool,
) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for planned in plan.waves.iter().flatten() {
        let Some(base) = planned.bases.get(node) else { continue };
        for mount in &project.services[&planned.key].mounts {
            let Source::Relative(path) = &mount.source else { continue };
            let key = &planned.key;
            let here = directory.join(path);
            let there = files::join(base, path);
            let is_seeded = mount.writable && here.is_file();
            if has_content(&here) && !is_seeded {
                let why = if mount.writable { "is writable" } else { "overlaps a writable mount" };
                let notice = format!(
                    "{key}: {path} {why} and is not copied, so {node} gets an empty directory; \
                     copy it to {there} there, or use a `:ro` mount that overlaps no writable one"
                );
                found.push((there, notice));
            } else if is_remote {
                let content = match is_seeded {
                    true => "a copy; if the container cannot write to it, change its owner there",
                    false => "an empty directory",
                };
                let notice = format!("{key}: {path} is {there} on {node}, and starts as {content}");
                found.push((there, notice));
            }
        }
    }
    found
}

fn has_content(path: &Path) -> bool {
    path.is_file() || path.read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Mount, Node, Service, ServicePlan};

    #[test]
    fn uncopied_content_is_looked_for_on_the_hosts_of_its_service() {
        let directory = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(directory.path().join("html/empty")).expect("directories");
        std::fs::write(directory.path().join("seeded"), "x").expect("a file");
        let mounts = [".", "./html", "./html/empty", "./seeded", "./absent"].map(|path| Mount {
            target: "/data".into(),
            source: Source::Relative(path.into()),
            writable: path != ".",
        });
        let web = Service { mounts: mounts.into(), ..Service::default() };
        let project = Project { services: [("web".into(), web)].into(), ..Project::default() };
        let bases = [("h2".into(), "/base".into())].into();
        let web = ServicePlan { key: "web".into(), bases, ..ServicePlan::default() };
        let plan = Plan { waves: vec![vec![web]], ..Plan::default() };
        let on = |node: &str| uncopied(node, &project, &plan, directory.path(), false);
        let (paths, notices): (Vec<_>, Vec<_>) = on("h2").into_iter().unzip();
        assert_eq!(paths, ["/base", "/base/html"]);
        assert!(
            notices[0].starts_with("web: . overlaps a writable mount and is not copied, so h2")
        );
        assert!(on("h3").is_empty());
        let remote = uncopied("h2", &project, &plan, directory.path(), true);
        assert!(remote[3].1.contains("/base/seeded on h2, and starts as a copy"), "{remote:?}");
    }

    #[test]
    fn down_nodes_and_uncopied_files_are_named() {
        let directory = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(directory.path().join("html/empty")).expect("directories");
        let mounts = ["./html", "./html/empty", "./absent"].map(|path| Mount {
            target: "/data".into(),
            source: Source::Relative(path.into()),
            writable: true,
        });
        let web = Service { mounts: mounts.into(), ..Service::default() };
        let project = Project { services: [("web".into(), web)].into(), ..Project::default() };
        let nodes = [("h3".into(), Node { name: "h3".into(), ..Node::default() })].into();
        let world = World { local: "h1".into(), nodes, ..World::default() };
        let on = |node: &str, is_remote| {
            let mut web = ServicePlan { key: "web".into(), ..ServicePlan::default() };
            web.after.nodes.insert(node.into(), 1);
            let plan = Plan { waves: vec![vec![web]], ..Plan::default() };
            notices(&project, &world, &plan, directory.path(), is_remote)
        };
        assert!(on("h1", true)[1].contains("not kept in sync on h1"));
        assert_eq!(on("h1", false), ["h3 is down, so the plan leaves it out"]);
        assert!(matches!(&on("h2", false)[..], [_, notice]
                if notice.starts_with("web: ./html is writable")));
    }
}
