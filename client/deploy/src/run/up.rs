//! `overlayd up` and `rollout`: updates the services in dependency order, and then commits or rolls
//! back.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use api::client::Client;
use api::error::Failure;
use api::types::{Project, RunOperation, ServiceRequest};
use compose::OnFailure;

use super::cluster::Cluster;
use super::completions::commit_jobs;
use super::context::Run;
use super::data_move::{Mover, stop_helpers};
use super::definitions::{Definitions, Extra};
use super::input::{Input, UpOptions};
use super::journal::Journal;
use super::prepared::{Prepared, Uploads};
use super::recording::{intent, recorded};
use super::rollback::{abandon, roll_back};
use super::sockets::enable_discovery;
use super::survey::report_containers;
use super::swarm::{self, rehearsal, removal};
use super::update::{Ending, Update};
use super::{move_marks, preflight, saving, unclaimed, unfinished_moves};
use crate::advice::Advice;
use crate::agent::Fenced;
use crate::concurrent::join_all;
use crate::host::System;
use crate::host::lease::with_leases;
use crate::model::{DataMove, Orphan, ServiceName};
use crate::output::{Output, Stream, all, combine, wrap};
use crate::plan;
use crate::plan::replaced::vacated;

/// The result of a run that did not fail.
#[derive(Debug, Default)]
pub struct Deployed {
    /// What stays on the node that the run was to vacate, each with its reason.
    pub staying: Vec<String>,
    /// The full names of the services that such a run leaves with a replica on a usable node.
    pub available: BTreeSet<String>,
}

/// Deploys or updates a project.
///
/// # Errors
/// A check or a step failed, or a host with data is down. The error says what state the project is
/// left in.
pub async fn up(
    client: &Client,
    input: &Input,
    options: &UpOptions,
    output: Output<'_>,
) -> Result<Deployed, Failure> {
    let print = |stream: Stream, line: &str| {
        if !(options.quiet && stream == Stream::Progress) {
            (output.0)(stream, line);
        }
    };
    let agent = Fenced(client);
    let output = Output(&print);
    let cluster = Cluster::through(&agent, Rc::new(System), &input.stack.project, output);
    with_leases(output, deploy(&cluster, input, options)).await
}

/// Runs [`up`] on a cluster.
pub(crate) async fn deploy(
    cluster: &Cluster<'_>,
    input: &Input,
    options: &UpOptions,
) -> Result<Deployed, Failure> {
    let replayed = input.replay.as_ref().map(|replay| RunOperation::from(&replay.operation));
    let operation = replayed.unwrap_or(RunOperation::Deploy);
    let command = async |options| plan_and_execute(cluster, input, &options).await;
    recorded(cluster, operation, options, command).await
}

async fn plan_and_execute(
    cluster: &Cluster<'_>,
    input: &Input,
    options: &UpOptions,
) -> Result<Deployed, Failure> {
    let output = cluster.output;
    let journal = options.journal.as_ref();
    let prepared = Box::pin(Prepared::new(cluster, input, options)).await?;
    let Prepared { fleet, project, plan, scope, saved, images, .. } = &prepared;
    project.notices.iter().chain(&plan.notices).for_each(|notice| output.notice(notice));
    prepared.data_move.iter().flat_map(DataMove::describe).for_each(|line| output.answer(&line));
    plan::text(plan).lines().for_each(|line| output.answer(line));
    saving::announce(cluster, &prepared, input);
    let (mut failures, deployed) = match scope.vacate {
        Some(_) => (
            Vec::new(),
            Deployed { staying: plan.blocked.clone(), available: plan.available.clone() },
        ),
        None => (plan.blocked.iter().map(Failure::new).collect(), Deployed::default()),
    };
    let checked = Box::pin(preflight::check(cluster, &prepared, input)).await;
    if let Some(stack) = &options.prepare {
        Box::pin(rehearsal::compare(&prepared, stack, output)).await?;
    }
    if options.dry_run || options.prepare.is_some() {
        failures.extend(Box::pin(removal::preview(cluster, &prepared)).await.err());
        failures.extend(checked.err());
        failures.extend(saving::preview(cluster, &prepared, input).await.err());
        failures.extend(images.preview(project, plan, output).err());
        combine(failures)?;
        if let Some(stack) = options.prepare.as_ref().filter(|_| !options.dry_run) {
            Box::pin(images.upload(cluster, fleet, project, plan)).await?;
            Box::pin(rehearsal::deliver(&prepared, stack, output)).await?;
        }
        return Ok(deployed);
    }
    checked?;
    Box::pin(images.upload(cluster, fleet, project, plan)).await?;
    Box::pin(lift_foreign_marks(cluster, &prepared)).await?;
    let (uploads, record) = supply(cluster, &prepared, input, options).await?;
    let definitions = (!scope.local_only).then(|| Definitions::new(cluster, &input.request, saved));
    let run = Run::new(cluster, &prepared, definitions, uploads, options.timeout);
    let moving = input.replay.as_ref().and_then(|replay| replay.data_move());
    let execution = Box::pin(execute(&run, journal));
    let result = Box::pin(unfinished_moves::track(cluster, &prepared, moving, execution)).await;
    if prepared.may_have_helpers
        && let Err(failure) = all(fleet.hosts.iter().map(stop_helpers)).await
    {
        output.warn(&failure);
    }
    if swarm::may_take_over(input, options)
        && let Err(failure) = Box::pin(swarm::record::finish(cluster, &prepared)).await
    {
        output.warn(&failure);
    }
    let name = &project.name;
    let has_changed = has_changed(&run);
    if has_changed {
        cluster.report_retained().await;
    }
    let settle = async {
        if result.is_err() {
            saving::clean(cluster, &prepared, &prepared.record.releases).await;
        }
        result?;
        let settled = match (has_changed, changes_routes(&run)) {
            (true, true) => cluster.await_proxies(Duration::ZERO).await,
            (true, false) => cluster.settle().await,
            (false, _) => Ok(()),
        };
        let message = format!("{name} is updated, but the hosts did not confirm it");
        settled.and(fleet.check_locks()).map_err(|cause| wrap(message, cause, RETRY))?;
        let saved = Box::pin(saving::commit(cluster, &prepared, &record)).await;
        let message = format!("{name} is updated, but its release may not be recorded");
        saved.map_err(|cause| wrap(message, cause, RETRY))?;
        let committed = Box::pin(commit_jobs(cluster, &prepared, &record.releases)).await;
        let message = format!("{name} is updated, but its jobs may not be recorded");
        committed.map_err(|cause| wrap(message, cause, RETRY))?;
        failures.extend(run.tolerated.take());
        combine(failures)
            .map_err(|cause| wrap(format!("{name} is only partly deployed"), cause, RETRY))?;
        let Some(journal) = journal else { return Ok(()) };
        let message = format!("{name} is updated, but its success may not be recorded");
        journal
            .succeed(cluster, &record.releases)
            .await
            .map_err(|cause| wrap(message, cause, RETRY))
    };
    if let Err(failure) = settle.await {
        report_containers(&run).await;
        return Err(failure);
    }
    let drained = Vec::from_iter(plan.drained.keys().map(String::as_str));
    output.answer(&summary(name, has_changed, &images.possibly_outdated(), &drained));
    Ok(deployed)
}

/// Keeps the volumes and paths that the run creates from counting as another project's old copies.
async fn lift_foreign_marks(cluster: &Cluster<'_>, prepared: &Prepared) -> Result<(), Failure> {
    let Prepared { project, world, plan, data_move, .. } = prepared;
    let mut sources = move_marks::planned_sources(project, world, plan);
    let mut stored = &world.moves;
    if let Some(planned) = data_move {
        sources.extend(planned.copied.iter().map(|name| (&planned.route.to, name.clone())));
        stored = &planned.before;
    }
    move_marks::lift_foreign(cluster, world, stored, sources).await
}

/// Gives the hosts their images and files, and waits for Swarm. Then saves the release, and records
/// the run.
async fn supply(
    cluster: &Cluster<'_>,
    prepared: &Prepared,
    input: &Input,
    options: &UpOptions,
) -> Result<(Uploads, Project), Failure> {
    let supplied = async {
        let hosts = prepared.fleet.hosts.iter();
        let uploads = all(hosts.map(|host| prepared.supply(host, cluster.output)));
        let uploads = uploads.await?.into_iter().flatten().collect();
        Box::pin(removal::wait(cluster, prepared, input, options)).await?;
        let record = saving::stage(cluster, prepared, input).await?;
        if let Some(journal) = &options.journal {
            journal.start(cluster, intent(prepared, input, &record.releases)).await?;
        }
        Ok((uploads, record))
    };
    let supplied = supplied.await;
    if supplied.is_err() {
        // The next run deletes the files that remain.
        let _ = prepared.fleet.clean().await;
    }
    supplied.map_err(preflight::host_not_ready)
}

/// Returns the last line of a successful run. `outdated` has the images that were not pulled.
/// `drained` has the services that stay on drained nodes.
fn summary(project: &str, has_changed: bool, outdated: &[&str], drained: &[&str]) -> String {
    let caveat = |names: &[&str], one: &str, several: &str| {
        let predicate = if names.len() == 1 { one } else { several };
        (!names.is_empty()).then(|| format!("{} {predicate}", names.join(", ")))
    };
    let caveats = [
        caveat(outdated, "was not pulled", "were not pulled"),
        caveat(drained, "stays on a drained node", "stay on a drained node"),
    ];
    let caveats = Vec::from_iter(caveats.into_iter().flatten()).join(", and ");
    match (has_changed, caveats.is_empty()) {
        (true, true) => format!("{project} is deployed."),
        (false, true) => format!("{project} is up to date."),
        (true, false) => format!("{project} is deployed, but {caveats}."),
        (false, false) => format!("{project} is unchanged, but {caveats}."),
    }
}

async fn execute<'a>(run: &'a Run<'a>, journal: Option<&Journal>) -> Result<(), Failure> {
    let name = run.cluster.project;
    let plans = run.prepared.plan.waves.iter();
    let waves: Vec<Vec<_>> = plans
        .map(|wave| wave.iter().map(|plan| Update::new(run, plan, abandon)).collect())
        .collect();
    let updates: Vec<_> = waves.iter().flatten().collect();
    let mover = match &run.prepared.data_move {
        Some(planned) => Some(Box::pin(Mover::switch(run, planned)).await?),
        None => None,
    };
    if let Err(failure) = apply_initial(run).await {
        run.abort(failure, OnFailure::Rollback);
    }
    for wave in &waves {
        let (later, immediate): (Vec<_>, Vec<_>) =
            wave.iter().partition(|update| is_awaited_last(update, &updates));
        tokio::join!(
            join_all(later.iter().map(|update| guard(update, update.launch()))),
            join_all(immediate.iter().map(|update| guard(update, update.complete())))
        );
        if let Some(refusal) = wave.iter().find_map(|update| update.halt.borrow().clone()) {
            run.abort(refusal, OnFailure::Pause);
        }
    }
    let deferred = updates.iter().filter(|update| is_awaited_last(update, &updates));
    join_all(deferred.map(|update| guard(update, update.complete()))).await;
    join_all(updates.iter().map(|update| guard(update, update.finish()))).await;

    let Some((cause, action)) = run.aborted.take() else {
        let message = format!("{name} is updated, but its old parts were not all removed");
        let finished = match &mover {
            Some(mover) => Box::pin(mover.finish()).await,
            None => Ok(()),
        };
        return finished
            .and(commit(run, &updates).await)
            .map_err(|cause| wrap(message, cause, RETRY));
    };
    if let Err(lost) = run.prepared.fleet.check_locks() {
        let message = format!("the update of {name} was stopped, and is not rolled back");
        return Err(wrap(message, lost, RETRY));
    }
    if let Some(mover) = &mover {
        return Err(Box::pin(mover.recover(&updates, cause)).await);
    }
    if action == OnFailure::Pause {
        let message = if updates.iter().any(|update| update.is_halted()) {
            format!("the update of {name} is paused, because a replica has failed")
        } else {
            format!("the update of {name} failed, and is paused as `failure_action` says")
        };
        let command = Advice::for_dialect(run.prepared.project.dialect).deploy;
        let mut hint = format!("run `{command}` with corrected or previous files");
        if let Some(release) = run.prepared.last_finished() {
            hint += &format!(", or `overlayd stack rollback {name} --to {}`", release.number);
        }
        let paused = wrap(message, cause, &hint);
        return Err(match all(updates.iter().map(|update| update.conclude(Ending::Pause))).await {
            Ok(_) => paused,
            Err(left) => paused.because_of(format!("while recording what runs: {left}")),
        });
    }
    run.output.explain(&format!("Rolling back: {}", cause.message));
    Err(match Box::pin(roll_back(run, &updates)).await {
        Ok(()) => {
            if let Some(journal) = journal {
                journal.note_rollback();
            }
            let failure =
                wrap(format!("the update of {name} failed and was rolled back"), cause, RETRY);
            run.prepared.seeds.unrestored().await.iter().fold(failure, Failure::because_of)
        }
        Err(left) => wrap(
            format!("the update of {name} failed and was only partly rolled back"),
            cause,
            RETRY,
        )
        .because_of(format!("in the rollback: {left}")),
    })
}

/// Aborts the run if a stage of `update` fails.
async fn guard(update: &Update<'_>, stage: impl Future<Output = Result<(), Failure>>) {
    if let Err(failure) = stage.await {
        update.run.abort(failure, update.service.deploy.update.on_failure);
    }
}

/// Whether a service's dependents start without waiting for it. A new service may need them to
/// become healthy. Dependents that replace serving containers always wait.
fn is_awaited_last(update: &Update<'_>, updates: &[&Update<'_>]) -> bool {
    update.is_additive()
        && updates.iter().all(|other| {
            let condition = other.service.depends_on.get(&update.plan.key);
            condition.is_none_or(|condition| *condition == "service_started" && other.is_additive())
        })
}

/// Finishes what an interrupted run was parking, and stops the orphans that are in the way. Then
/// applies the networks, and the definitions that do not have to change together with containers.
async fn apply_initial(run: &Run<'_>) -> Result<(), Failure> {
    let Prepared { plan, scope, world, .. } = run.prepared;
    let inventories = world.nodes.values().flat_map(|node| &node.inventory);
    let halves = inventories.flat_map(|host| &host.containers).filter(|old| old.is_half_parked);
    all(halves.map(|half| async move { run.host(half)?.finish_parking(half).await })).await?;
    run.prepared.copies.apply(&run.prepared.fleet).await?;
    let Some(definitions) = &run.definitions else { return Ok(()) };
    run.forget_sidecar_tasks().await?;
    definitions.undrain_held(world).await?;
    for orphan in plan.orphans.iter().filter(|orphan| orphan.early) {
        announce_removal(run, orphan).await?;
        all(orphan.containers.iter().map(|container| run.park(container))).await?;
        definitions.remove(&orphan.key).await?;
    }
    definitions.apply_networks(&run.prepared.project, scope, plan).await?;
    enable_discovery(run.cluster, &run.prepared.project).await?;
    let is_due = |name: &str, wanted: &ServiceRequest| {
        let planned =
            plan.waves.iter().flatten().find(|planned| planned.key.eq_ignore_ascii_case(name));
        match (planned, definitions.saved.get(name)) {
            (None, _) => scope.services.is_empty(),
            (Some(_), None) => true,
            (Some(planned), Some(old)) => {
                planned.steps.is_empty() && old.one_replica == wanted.one_replica
            }
        }
    };
    let due = definitions.wanted.iter().filter(|(name, wanted)| is_due(name, wanted));
    definitions.define_all(due.map(|(_, wanted)| wanted), Extra::None).await
}

/// Marks an orphan's record as unfinished, and keeps the agents from starting its standbys. Those
/// that run keep their traffic.
async fn announce_removal(run: &Run<'_>, orphan: &Orphan) -> Result<(), Failure> {
    let Some(mut record) = run.saved_record(&orphan.key) else { return Ok(()) };
    record.unfinished = true;
    if let Some(failover) = &mut record.failover {
        failover.standbys.clear();
        failover.updating = true;
    }
    run.cluster.record(&record).await?;
    if record.failover.is_some() { run.cluster.settle().await } else { Ok(()) }
}

/// Removes the orphans, and everything that was kept for a rollback.
async fn commit(run: &Run<'_>, updates: &[&Update<'_>]) -> Result<(), Failure> {
    let Prepared { fleet, plan, scope, world, .. } = run.prepared;
    all(updates.iter().map(|update| update.conclude(Ending::Commit))).await?;
    // A replica whose update was abandoned still needs the new files.
    if !updates.iter().any(|update| update.has_abandoned_tasks()) {
        Box::pin(run.prepared.seeds.commit(fleet)).await?;
    }
    join_all(updates.iter().map(|update| update.correct_restart_limits())).await;
    let remaining = plan.orphans.iter().filter(|orphan| !orphan.early);
    all(remaining.map(|orphan| announce_removal(run, orphan))).await?;
    let old = updates.iter().flat_map(|update| update.old().chain(update.garbage()));
    let orphaned = plan.orphans.iter().flat_map(|orphan| &orphan.containers);
    // A renamed service may share a proxy's route with its orphan.
    if orphaned.clone().next().is_some() {
        run.cluster.settle().await?;
        all(orphaned.clone().map(|container| run.cluster.set_draining(container, true))).await?;
        run.cluster.await_proxies(Duration::ZERO).await?;
    }
    Box::pin(unclaimed::commit(run)).await?;
    all(old.chain(orphaned).map(|container| run.remove(container))).await?;
    fleet.clean().await?;
    let Some(definitions) = &run.definitions else { return Ok(()) };
    for orphan in &plan.orphans {
        definitions.remove(&orphan.key).await?;
        if let Some(saved) = run.saved_record(&orphan.key) {
            run.cluster.record(&vacated(&saved, world)).await?;
        }
    }
    definitions.finish_lists(&definitions.selected(scope, plan)).await?;
    if scope.prune {
        definitions.prune_networks().await?;
    }
    all(updates.iter().map(|update| update.await_standbys())).await.map(drop)
}

fn has_changed(run: &Run<'_>) -> bool {
    let plan = &run.prepared.plan;
    let mut services = plan.waves.iter().flatten();
    services.any(|service| {
        !service.steps.is_empty()
            || !service.fenced.is_empty()
            || service.pin.is_some()
            || service.changes_failover()
    }) || !plan.orphans.is_empty()
        || run.prepared.data_move.is_some()
        || !plan.file_changes.is_empty()
        || run.definitions.as_ref().is_some_and(|definitions| definitions.has_changed.get())
}

/// Whether a service has new proxy labels. Its route should work when the command returns.
fn changes_routes(run: &Run<'_>) -> bool {
    let Some(Definitions { saved, wanted, .. }) = &run.definitions else { return false };
    let mut names = run.prepared.proxied.iter().map(|key| ServiceName::new(key));
    names.any(|name| {
        saved.get(&name).map(|service| &service.labels)
            != wanted.get(&name).map(|service| &service.labels)
    })
}

const RETRY: &str = "correct the cause, and run the command again";
