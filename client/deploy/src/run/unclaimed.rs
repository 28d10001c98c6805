//! Records the anonymous volumes of a service's last replicas, so that its next ones mount them.

use api::error::{Failure, escape_untrusted};
use api::types::{DataMoves, UnclaimedVolume};
use codes::ErrorCode;

use super::cluster::Cluster;
use super::context::Run;
use crate::model::{Container, World, add_unclaimed};
use crate::plan::disposable::Disposal;
use crate::plan::unclaimed::{left_by, of_given_up_replicas};

/// Records the volumes of `containers`. Call it before they are removed.
pub(super) async fn record(
    cluster: &Cluster<'_>,
    containers: &[&Container],
    disposal: Disposal<'_>,
) -> Result<(), Failure> {
    let world = disposal.world;
    write(cluster, world.moves.clone(), &left_by(containers, disposal), world).await
}

/// Adds the volumes that a run could not see when it gave up their replicas. Without `writes`, only
/// `world` changes.
pub(super) async fn add_returned(
    cluster: &Cluster<'_>,
    world: &mut World,
    writes: bool,
) -> Result<(), Failure> {
    let mut added = of_given_up_replicas(world);
    added.retain(|volume| !world.moves.unclaimed.contains(volume));
    if writes {
        write(cluster, world.moves.clone(), &added, world).await?;
    }
    add_unclaimed(&mut world.moves, &added);
    Ok(())
}

/// Records the volumes of the services that a successful run leaves without replicas, and forgets
/// those of the services that have replicas again.
pub(super) async fn commit(run: &Run<'_>) -> Result<(), Failure> {
    let (plan, world) = (&run.prepared.plan, &run.prepared.world);
    // A move writes the same record, and a rollout writes none.
    if run.prepared.data_move.is_some() || run.definitions.is_none() {
        return Ok(());
    }
    let mut moves = world.moves.clone();
    let mut leaving = Vec::from_iter(plan.orphans.iter().flat_map(|orphan| &orphan.containers));
    for planned in plan.waves.iter().flatten() {
        if planned.after.nodes.is_empty() {
            leaving.extend(planned.steps.iter().flat_map(|step| &step.old).chain(&planned.garbage));
        } else if planned.completed == 0 && run.tolerated.borrow().is_empty() {
            moves.unclaimed.retain(|UnclaimedVolume { node, service, name, .. }| {
                *service != planned.after.service
                    || world.is_down(node)
                    || world.moves.is_stale(node, name)
            });
        }
    }
    let disposal = Disposal { project: Some(&run.prepared.project), world };
    write(run.cluster, moves, &left_by(&leaving, disposal), world).await
}

/// Writes `moves` with the `added` volumes and their images, unless `world` has that record.
async fn write(
    cluster: &Cluster<'_>,
    mut moves: DataMoves,
    added: &[UnclaimedVolume],
    world: &World,
) -> Result<(), Failure> {
    for volume in added {
        if !moves.unclaimed.contains(volume) {
            let holders = world.all_containers().filter(|holder| {
                holder.node == volume.node
                    && holder.service.eq_ignore_ascii_case(&volume.service)
                    && holder.volumes.get(&volume.target) == Some(&volume.name)
            });
            if let Some(holder) = holders.min_by_key(|holder| holder.condition()) {
                moves.images.insert(volume.name.clone(), holder.snapshot.image.clone());
            }
        }
    }
    add_unclaimed(&mut moves, added);
    if moves == world.moves {
        return Ok(());
    }
    match cluster.record_moves(&moves).await {
        // A full record must not keep a stack from being removed.
        Err(failure) if failure.code == ErrorCode::BadRequest => {
            for UnclaimedVolume { node, service, target, name } in added {
                let target = escape_untrusted(target);
                let name = escape_untrusted(name);
                cluster.output.explain(&format!(
                    "warning: {service}: the data of {target} stays in the anonymous volume \
                     {name} on {node}; mount it by name to use it again, because the cluster \
                     cannot record it: {}",
                    failure.message
                ));
            }
            Ok(())
        }
        result => result,
    }
}
