//! Brings the record of a project's moves up to date, before any deployment plans.

use api::error::Failure;

use super::cluster::Cluster;
use super::fleet::Fleet;
use crate::model::World;

/// Completes the records of a pending move, and forgets the copies that the user has deleted. A new
/// volume of the same name must not count as old. Without `writes`, only `world` changes.
pub(super) async fn update(
    cluster: &Cluster<'_>,
    fleet: &Fleet,
    world: &mut World,
    writes: bool,
) -> Result<(), Failure> {
    let mut moves = world.moves.clone();
    let lacks_volume = |node: &str, name: &str| {
        let inventory = world.nodes.get(node).and_then(|node| node.inventory.as_ref());
        inventory.is_some_and(|inventory| !inventory.volumes.contains(name))
    };
    for (node, names) in world.moves.old.iter().chain(&world.moves.incomplete) {
        let Ok(host) = fleet.host(node) else { continue };
        for name in names {
            let is_deleted = match name.starts_with('/') {
                true => host.lacks(name).await.map_err(host.cannot(&format!("look for {name}")))?,
                false => lacks_volume(node, name),
            };
            if is_deleted {
                moves.unmark(node, name);
            }
        }
    }
    moves.unclaimed.retain(|volume| {
        let mut users = world.all_containers().filter(|user| {
            user.node == volume.node && user.volumes.values().any(|name| *name == volume.name)
        });
        let is_claimed = !world.moves.is_stale(&volume.node, &volume.name)
            && users.any(|user| world.records_replica(user));
        !lacks_volume(&volume.node, &volume.name) && !is_claimed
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
