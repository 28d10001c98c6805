//! Finds the nodes and directories that hold a service's data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::text::some_of;
use api::types::Deployment;
use compose::clean_path;

use super::observed::{self, Observed};
use super::replica_slots::ReplicaSlot;
use super::unclaimed;
use crate::model::{Container, Mount, Service, Source};
use crate::templates::swarm::{Task, names_task, slot_mounts, with_place};

/// The nodes that hold data of a service. `all` has every service of the project.
pub(super) fn nodes<'a>(of: &Observed<'a>, all: &[&Observed<'a>]) -> BTreeSet<&'a str> {
    let known = known_nodes(of);
    // A service that uses another one's data follows that service instead.
    let follows = |other: &&Observed<'a>| {
        other.replicas() > 0
            && of.service.common_mount(other.service).is_some()
            && !known_nodes(other).is_empty()
    };
    if !known.is_empty() || all.iter().any(follows) {
        return known;
    }
    let users = observed::containers(of.world).filter(|user| !of.world.has_stale_data(user));
    let users = users.filter(|user| of.service.data_mounts().any(|mount| uses(user, mount)));
    let users: BTreeSet<_> = users.map(|container| container.node.as_str()).collect();
    if users.is_empty() { of.nodes().filter(|node| has_volume(of, node)).collect() } else { users }
}

/// The nodes where the service's own containers or records show data. Swarm's tasks are newer than
/// the record of an earlier move.
pub(super) fn known_nodes<'a>(of: &Observed<'a>) -> BTreeSet<&'a str> {
    let tasks = of.world.swarm_tasks(of.key);
    if !tasks.is_empty() {
        return tasks.iter().map(|task| task.node.as_str()).collect();
    }
    let mounts = Vec::from_iter(of.service.data_mounts());
    // The image of an unselected service is unknown, and may declare volumes.
    if mounts.is_empty() && of.is_selected {
        return BTreeSet::new();
    }
    let has_binds = mounts
        .iter()
        .any(|mount| matches!(mount.source, Source::Absolute(_) | Source::Relative(_)));
    let has_data = |container: &Container| {
        !of.world.has_stale_data(container)
            && mounts.iter().any(|mount| has_mount(container, mount))
    };
    let holds = |node: &&str| {
        let here = || of.containers.iter().filter(|container| container.node == *node);
        let is_adopted = !of.is_deployed()
            && !of.stale.contains_key(node)
            && (of.pin == Some(*node) || of.recorded(node) > 0);
        let is_listed = of.deployment.is_some_and(|deployment| deployment.data.contains_key(*node))
            || is_adopted && !mounts.is_empty();
        // A record lapses once the containers and volumes have been removed.
        let may_remain =
            has_binds || of.is_down(node) || has_volume(of, node) || here().next().is_some();
        is_listed && may_remain || here().any(|container| has_data(container))
    };
    of.nodes().filter(holds).collect()
}

/// The nodes with data and their base directories. A node that loses its replica slots keeps its
/// data, as does a service that loses its mounts. Shared and disposable mounts are not recorded.
pub(super) fn record(of: &Observed<'_>, replicas: &[ReplicaSlot<'_>]) -> BTreeMap<String, String> {
    let mut bases = of.deployment.map(|before| before.data.clone()).unwrap_or_default();
    if of.service.mounts.is_empty() {
        return bases;
    }
    let mounts = Vec::from_iter(of.service.data_mounts());
    if mounts.is_empty() {
        return BTreeMap::new();
    }
    // Only a replica that starts can replace data that is gone.
    if of.replicas() == 0 {
        return bases;
    }
    let known = known_nodes(of);
    bases.retain(|node, _| known.contains(node.as_str()));
    let needs_base = mounts.iter().any(|mount| matches!(mount.source, Source::Relative(_)));
    for replica in
        replicas.iter().filter(|replica| !of.is_down(replica.node) || known.contains(replica.node))
    {
        let entry = bases.entry(replica.node.to_owned()).or_default();
        if needs_base && let Some(base) = base(of, replica.node) {
            *entry = base;
        }
    }
    bases
}

/// The container paths at which a service may have data, each with its [`written_source`].
pub(crate) type DataPaths = BTreeMap<String, String>;

/// The volume or host path to which `mount` writes, or "" if it is anonymous or read-only.
pub(super) fn written_source(mount: &Mount) -> String {
    mount.source.name().filter(|_| mount.writable).unwrap_or_default().to_owned()
}

/// The paths of a service, or `None` if its record does not say.
pub(crate) fn known_paths(record: Option<&Deployment>) -> Option<DataPaths> {
    match record {
        Some(record) if !record.data.is_empty() || !record.lost_data.is_empty() => {
            record.data_paths.clone()
        }
        _ => Some(DataPaths::new()),
    }
}

/// The paths to record together with the nodes in `data`. A path has data only once a container has
/// mounted it.
pub(super) fn record_paths(
    of: &Observed<'_>,
    replicas: &[ReplicaSlot<'_>],
    data: &BTreeMap<String, String>,
) -> Option<DataPaths> {
    if data.is_empty() {
        return None;
    }
    let mut known = known_paths(of.deployment);
    if replicas.iter().all(|replica| of.is_down(replica.node)) {
        return known;
    }
    if of.service.mounts.is_empty() {
        known.iter_mut().flatten().for_each(|(_, source)| source.clear());
        return known;
    }
    Some(
        of.service
            .data_mounts()
            .map(|mount| (mount.target.clone(), written_source(mount)))
            .collect(),
    )
}

/// Whether the mount at `target` is known to be additional, and so cannot be a renamed one.
pub(super) fn is_new_path(service: &Service, record: Option<&Deployment>, target: &str) -> bool {
    let is_mounted = |path: &String| service.mounts.iter().any(|mount| mount.target == *path);
    known_paths(record)
        .is_some_and(|paths| !paths.contains_key(target) && paths.keys().all(is_mounted))
}

/// A notice if several replicas on one node write to the same named volume.
pub(super) fn sharing_notice(of: &Observed<'_>, replicas: &[ReplicaSlot<'_>]) -> Option<String> {
    let volume = of.service.local_mounts().find_map(|mount| match &mount.source {
        Source::Volume(name) if mount.writable && !names_task(name) => Some(name),
        _ => None,
    })?;
    let has_several =
        |node: &&str| replicas.iter().filter(|replica| replica.node == *node).count() > 1;
    let nodes: Vec<_> = of.nodes().filter(has_several).collect();
    (!nodes.is_empty()).then(|| {
        let key = of.key;
        let nodes = some_of(&nodes);
        format!(
            "{key}: several replicas on {nodes} write to the same volume {volume}; if each needs \
             its own, set `deploy.placement.max_replicas_per_node: 1`"
        )
    })
}

/// Whether the container has the source of `mount`, or another source at its target.
pub(super) fn has_mount(container: &Container, mount: &Mount) -> bool {
    container.volumes.contains_key(&mount.target)
        || container.binds.contains_key(&mount.target)
        || uses(container, mount)
}

/// Whether the container has the source of `mount` at any target.
pub(crate) fn uses(container: &Container, mount: &Mount) -> bool {
    let Some(stated) = mount.source.name() else { return false };
    [stated, &with_place(stated, &container.node, container.slot)].iter().any(|name| {
        if matches!(mount.source, Source::Volume(_)) {
            return container.volumes.values().any(|volume| volume == name);
        }
        let path = clean_path(&Path::new(&container.directory).join(name));
        container.binds.values().any(|bind| Path::new(bind) == path)
    })
}

/// The base directory of the service's relative mounts on a reachable node. A directory that is
/// in use wins over the host's default, so the command can run from anywhere.
pub(super) fn base(of: &Observed<'_>, node: &str) -> Option<String> {
    let host = of.world.nodes.get(node)?.inventory.as_ref()?;
    // An unused base in a user's home is not kept, because it goes away with that account.
    let is_lasting = |container: &&Container| {
        let directory = &container.directory;
        let parent = Path::new(directory).parent().unwrap_or(Path::new("/"));
        !directory.contains("/.local/state/overlayd/")
            || container.binds.values().any(|bind| Path::new(bind).starts_with(parent))
    };
    let own = of.containers.iter().copied().filter(|container| container.node == node);
    let own = own.filter(is_lasting).map(|container| &container.directory);
    let mut known = own
        .chain(of.deployment.and_then(|deployment| deployment.data.get(node)))
        .chain(host.containers.iter().filter(is_lasting).map(|container| &container.directory))
        .chain(of.world.deployments.values().filter_map(|deployment| deployment.data.get(node)));
    Some(known.find(|path| path.starts_with('/')).unwrap_or(&host.default_base).clone())
}

/// Whether all data of the service is in anonymous volumes, which only their containers identify.
pub(super) fn is_anonymous(service: &Service) -> bool {
    let mut mounts = service.data_mounts().peekable();
    mounts.peek().is_some() && mounts.all(|mount| mount.source == Source::Anonymous)
}

/// Whether `node` has one of the service's named volumes, or an unclaimed anonymous one.
pub(super) fn has_volume(of: &Observed<'_>, node: &str) -> bool {
    if unclaimed::replica_count(of, node) > 0 {
        return true;
    }
    let count = slot_mounts(of.service).next().map_or(0, |_| of.service.deploy.replicas);
    let recorded = of.deployment.into_iter().flat_map(|record| record.slots.keys().copied());
    (1..=count).chain(recorded).map(Some).chain([None]).any(|slot| {
        let task = Task::planned(&of.world.nodes[node], slot);
        of.service.data_mounts().any(|mount| of.has_source(task, &mount.source))
    })
}

#[cfg(test)]
mod tests {
    use crate::model::Source;
    use crate::plan::simulation::{Cluster, stateful};

    #[test]
    fn replicas_that_write_to_one_volume_get_a_notice() {
        let notices = |replicas, writable| {
            let mut db = stateful("db", replicas, Source::Volume("v".into()));
            db.mounts[0].writable = writable;
            Cluster::new([db]).plan().expect("a plan").notices.concat()
        };
        assert!(notices(4, true).contains("db: several replicas on h1 write to the same volume v"));
        assert_eq!([notices(3, true), notices(4, false)], ["", ""]);
    }
}
