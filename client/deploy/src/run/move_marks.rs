//! Brings the marks of moved data up to date, before a command places a container.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::error::Failure;
use api::types::DataMoves;

use super::cluster::Cluster;
use super::fleet::Fleet;
use crate::model::{Plan, Project, World};
use crate::plan::mounts;

/// Completes the records of a pending move, and forgets the copies that the user has deleted. A new
/// volume of the same name must not count as old. Without `writes`, only `world` changes.
pub(super) async fn update(
    cluster: &Cluster<'_>,
    fleet: &Fleet,
    world: &mut World,
    writes: bool,
) -> Result<(), Failure> {
    let mut moves = world.moves.clone();
    unmark_deleted(&mut moves, fleet, world).await?;
    moves.unclaimed.retain(|volume| {
        let mut users = world.all_containers().filter(|user| {
            user.node == volume.node && user.volumes.values().any(|name| *name == volume.name)
        });
        let is_claimed = !world.moves.is_stale(&volume.node, &volume.name)
            && users.any(|user| world.records_replica(user));
        !world.lacks_volume(&volume.node, &volume.name) && !is_claimed
    });
    let pending = moves.pending.take();
    if writes && moves != world.moves {
        // The observation has changed these records already.
        let services = pending.iter().flat_map(|pending| &pending.services);
        for record in services.filter_map(|name| world.deployments.get(name)) {
            cluster.record(record).await?;
        }
        cluster.record_moves(&moves).await?;
        cluster.settle().await?;
    }
    world.moves = moves;
    Ok(())
}

/// The moves of each project that has been deployed.
pub(super) async fn of_all_projects(
    cluster: &Cluster<'_>,
) -> Result<BTreeMap<String, DataMoves>, Failure> {
    let records = cluster.retry(|| cluster.agent.deployments()).await?;
    let mut all = BTreeMap::new();
    for name in BTreeSet::from_iter(records.into_iter().map(|record| record.project)) {
        let moves = cluster.retry(|| cluster.agent.project(&name)).await?.moves;
        all.insert(name, moves);
    }
    Ok(all)
}

/// Sets [`World::foreign_moves`], because `project` may mount another project's data. A command
/// that can [`lift_foreign`] marks ignores those on deleted copies.
pub(super) async fn observe_foreign(
    cluster: &Cluster<'_>,
    fleet: &Fleet,
    project: &Project,
    world: &mut World,
    can_lift: bool,
) -> Result<(), Failure> {
    if project.services.values().all(|service| service.data_mounts().next().is_none()) {
        return Ok(());
    }
    let mut others = of_all_projects(cluster).await?;
    others.remove(cluster.project);
    let mut foreign = DataMoves::default();
    for moves in others.into_values() {
        for (node, names) in moves.old {
            foreign.old.entry(node).or_default().extend(names);
        }
        for (node, names) in moves.incomplete {
            foreign.incomplete.entry(node).or_default().extend(names);
        }
    }
    if can_lift {
        world.deleted_foreign_copies = unmark_deleted(&mut foreign, fleet, world).await?;
    }
    // Below protocol level 7, a mark stays although a replica has created its volume again.
    for replica in world.all_containers().filter(|container| world.records_replica(container)) {
        for name in replica.volumes.values() {
            foreign.unmark(&replica.node, name);
        }
    }
    world.foreign_moves = foreign;
    Ok(())
}

/// Lifts other projects' marks on the deleted copies that new containers create again, by mounting
/// the `sources` on their nodes. `stored` is this project's record.
pub(super) async fn lift_foreign(
    cluster: &Cluster<'_>,
    world: &World,
    stored: &DataMoves,
    sources: impl IntoIterator<Item = (&String, String)>,
) -> Result<(), Failure> {
    let mut moves = stored.clone();
    for (node, source) in sources {
        let deleted = world.deleted_foreign_copies.get(node).into_iter().flatten();
        // Docker also creates the parents of a path.
        for name in deleted.filter(|name| Path::new(&source).starts_with(name)) {
            moves.recreated.entry(node.clone()).or_default().insert(name.clone());
        }
    }
    if moves.recreated.is_empty() {
        return Ok(());
    }
    cluster.record_moves(&moves).await?;
    cluster.settle().await
}

/// The volumes and host paths of the containers that `plan` creates, each with its node.
pub(super) fn planned_sources<'a>(
    project: &Project,
    world: &World,
    plan: &'a Plan,
) -> Vec<(&'a String, String)> {
    let mut found = Vec::new();
    for planned in plan.waves.iter().flatten() {
        for (node, base) in planned.bases.iter().filter(|(node, _)| planned.creates_on(node)) {
            for service in mounts::instances(&project.services[&planned.key], planned, world, node)
            {
                found.extend(mounts::sources(&service, base).into_iter().map(|name| (node, name)));
            }
        }
    }
    found
}

/// Returns the deleted copies, by node.
async fn unmark_deleted(
    moves: &mut DataMoves,
    fleet: &Fleet,
    world: &World,
) -> Result<BTreeMap<String, BTreeSet<String>>, Failure> {
    let mut deleted = BTreeMap::<_, BTreeSet<_>>::new();
    let marked = moves.clone();
    for (node, names) in marked.old.iter().chain(&marked.incomplete) {
        let Ok(host) = fleet.host(node) else { continue };
        for name in names {
            let is_deleted = if name.starts_with('/') {
                host.lacks(name).await.map_err(host.cannot(&format!("look for {name}")))?
            } else {
                world.lacks_volume(node, name)
            };
            if is_deleted {
                moves.unmark(node, name);
                deleted.entry(node.clone()).or_default().insert(name.clone());
            }
        }
    }
    Ok(deleted)
}
