//! The checks between the plan and the first change. A dry run makes all of them too.

use api::error::Failure;

use super::cluster::Cluster;
use super::definitions::{Definitions, Targets};
use super::input::Input;
use super::prepared::Prepared;
use super::{data_losses, data_move, limits, quorum};
use crate::host::Host;
use crate::output::{all, combine, wrap};
use crate::plan::mounts;
use crate::release::check_credentials;

/// Refuses a plan that loses data, a quorum or a restriction, exceeds a limit, or needs what a host
/// lacks.
pub(super) async fn check(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    input: &Input,
) -> Result<(), Failure> {
    let Prepared { fleet, project, world, plan, scope, saved, .. } = prepared;
    if !scope.local_only {
        limits::check_requests(&input.request, saved)?;
        let definitions = Definitions::new(cluster, &input.request, saved);
        for planned in plan.waves.iter().flatten() {
            limits::check_placement(planned)?;
            limits::check_tasks(&prepared.project.services[&planned.key], planned)?;
            definitions.check_interim_sizes(planned).await?;
        }
    }
    if let Some(comparison) = prepared.comparison.as_ref().filter(|_| !scope.lifts_restrictions) {
        let files = input.replay.is_none().then_some(&input.stack);
        let targets = Targets::for_plan(project, world, plan);
        Box::pin(comparison.check_openings(cluster, &targets, files)).await?;
    }
    if input.replay.is_some() {
        check_credentials(&input.stack, &input.request, scope, saved)?;
    }
    if let Some(planned) = &prepared.data_move {
        data_move::check(fleet, planned).await?;
    }
    data_losses::check_volumes(plan)?;
    check_data(prepared)?;
    Box::pin(quorum::check_plan(cluster, prepared)).await?;
    // The Compose that has read the files has had its notice.
    for host in fleet.hosts.iter().filter(|host| fleet.is_remote || host.name != world.local) {
        if let Some(notice) = host.compose.upgrade_notice(&host.name) {
            cluster.output.notice(&notice);
        }
    }
    let checked = all(fleet.hosts.iter().map(|host| check_host(host, prepared, input))).await;
    checked.map(drop).map_err(host_not_ready)
}

/// Makes every check that `--start-empty` waives, and reports them together. The hint of one would
/// otherwise lead to a flag that also accepts a loss which the user has not seen.
fn check_data(prepared: &Prepared) -> Result<(), Failure> {
    let Prepared { plan, image_volumes, seeds, .. } = prepared;
    let results = [data_losses::check(plan), image_volumes.check(), seeds.check()];
    let refusals = Vec::from_iter(results.into_iter().filter_map(Result::err));
    if refusals.len() < 2 {
        return combine(refusals);
    }
    let mut failure =
        Failure::new("a service would start without its data or its files, so nothing was changed");
    let mut hints = vec![
        "one flag accepts all of a service's reasons, so first resolve those that you do not accept"
            .to_owned(),
    ];
    for refusal in refusals {
        failure.causes.extend(refusal.causes);
        hints.extend(refusal.hint);
    }
    Err(failure.hint(hints.join("; ")))
}

pub(super) fn host_not_ready(cause: Failure) -> Failure {
    let hint = "correct the cause, and run the command again";
    wrap("a host is not ready, so nothing was changed".into(), cause, hint)
}

/// Checks that `host` can create its containers, and has their mounts.
async fn check_host(host: &Host, prepared: &Prepared, input: &Input) -> Result<(), Failure> {
    let Prepared { project, plan, world, .. } = prepared;
    let data_move = prepared.data_move.as_ref().filter(|planned| planned.route.to == host.name);
    let arriving = data_move.map(|planned| planned.copied.clone()).unwrap_or_default();
    for planned in plan.waves.iter().flatten().filter(|planned| planned.creates_on(&host.name)) {
        host.compose.check_can_create(&host.name)?;
        let service = &project.services[&planned.key];
        for instance in mounts::instances(service, planned, world, &host.name) {
            host.check_mounts_except(&instance, &arriving).await?;
        }
        if let Some(replay) = &input.replay {
            let files = replay.writable_files(&planned.key).filter(|path| !path.ends_with('/'));
            host.check_seeded(files, &planned.bases[&host.name]).await?;
        }
    }
    Ok(())
}
