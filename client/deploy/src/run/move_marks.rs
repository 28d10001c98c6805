//! Brings the marks of moved data up to date, before a command places a container.

use std::collections::BTreeSet;

use api::error::Failure;
use api::types::DataMoves;

use super::cluster::Cluster;
use super::fleet::Fleet;
use crate::model::{Project, World};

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
        !lacks_volume(world, &volume.node, &volume.name) && !is_claimed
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

/// Sets [`World::foreign_moves`], because `project` may mount another project's data.
pub(super) async fn observe_foreign(
    cluster: &Cluster<'_>,
    fleet: &Fleet,
    project: &Project,
    world: &mut World,
) -> Result<(), Failure> {
    if project.services.values().all(|service| service.data_mounts().next().is_none()) {
        return Ok(());
    }
    let mut records = cluster.retry(|| cluster.agent.deployments()).await?;
    records.retain(|record| record.project != cluster.project);
    let mut foreign = DataMoves::default();
    for name in BTreeSet::from_iter(records.iter().map(|record| &record.project)) {
        let moves = cluster.retry(|| cluster.agent.project(name)).await?.moves;
        for (node, names) in moves.old {
            foreign.old.entry(node).or_default().extend(names);
        }
        for (node, names) in moves.incomplete {
            foreign.incomplete.entry(node).or_default().extend(names);
        }
    }
    unmark_deleted(&mut foreign, fleet, world).await?;
    // Only its owner forgets a deleted volume. A replica of this project may have created it again.
    for replica in world.all_containers().filter(|container| world.records_replica(container)) {
        for name in replica.volumes.values() {
            foreign.unmark(&replica.node, name);
        }
    }
    world.foreign_moves = foreign;
    Ok(())
}

async fn unmark_deleted(
    moves: &mut DataMoves,
    fleet: &Fleet,
    world: &World,
) -> Result<(), Failure> {
    let marked = moves.clone();
    for (node, names) in marked.old.iter().chain(&marked.incomplete) {
        let Ok(host) = fleet.host(node) else { continue };
        for name in names {
            let is_deleted = if name.starts_with('/') {
                host.lacks(name).await.map_err(host.cannot(&format!("look for {name}")))?
            } else {
                lacks_volume(world, node, name)
            };
            if is_deleted {
                moves.unmark(node, name);
            }
        }
    }
    Ok(())
}

fn lacks_volume(world: &World, node: &str, name: &str) -> bool {
    let inventory = world.nodes.get(node).and_then(|node| node.inventory.as_ref());
    inventory.is_some_and(|inventory| !inventory.volumes.contains(name))
}
