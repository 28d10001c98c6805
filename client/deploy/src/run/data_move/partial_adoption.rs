//! Records the adoption of a slot while other slots of its service are still lost.
//!
//! Such a command starts no container, and the record keeps its `lost_data`. The adoption of the
//! last slot clears that, and starts all of them.

use api::error::Failure;
use api::text::some_of;

use super::{check, commit};
use crate::model::{DataMove, Project, ReplicaName, World};
use crate::output::all;
use crate::plan::disposable::Disposal;
use crate::run::cluster::Cluster;
use crate::run::data_losses::is_named;
use crate::run::definitions::new_run_id;
use crate::run::fleet::Fleet;
use crate::run::input::UpOptions;

/// Records the adoption and fails, if it leaves slots lost that may not start empty. `world` is the
/// result of `planned`.
pub(in crate::run) async fn stop_if_slots_are_lost(
    cluster: &Cluster<'_>,
    fleet: &Fleet,
    project: &Project,
    world: &World,
    planned: &DataMove,
    options: &UpOptions,
) -> Result<(), Failure> {
    let mut lost = Vec::new();
    let mut flags = Vec::new();
    for (key, slots) in &planned.lost_slots {
        if !is_named(cluster.project, key, &options.start_empty) {
            let service = cluster.full_name(key);
            lost.extend(
                slots.iter().map(|slot| ReplicaName::for_slot(&service, *slot).to_string()),
            );
            flags.push(format!("--start-empty {key}"));
        }
    }
    let Some(next) = lost.first() else { return Ok(()) };
    check(fleet, planned).await?;
    for line in planned.describe() {
        cluster.output.answer(&line);
    }
    let to = &planned.route.to;
    let message = if options.dry_run {
        format!("the copy on {to} would be adopted, but no replica would start yet")
    } else {
        // A move replays a release, so the project keeps logs.
        let run_id = new_run_id();
        all(planned.leftovers.iter().map(|old| fleet.save_log(old, &run_id, cluster.output)))
            .await?;
        let disposal = Disposal { project: Some(project), world };
        all(planned.leftovers.iter().map(|old| fleet.remove(old, disposal, cluster.output)))
            .await?;
        commit(cluster, world, planned).await?;
        cluster.settle().await?;
        format!("the copy on {to} is adopted, but no replica was started yet")
    };
    Err(Failure::new(message)
        .because_of(format!("the data of {} is still lost", some_of(&lost)))
        .hint(format!(
            "restore and adopt each lost slot, as with `overlayd volume move {next} --to NODE \
             --adopt`, and the last adoption starts them all; to give up their data, add `{}`",
            flags.join(" ")
        )))
}
