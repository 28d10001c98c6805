//! The start and the end of a rollback: the networks, and the definitions of all services.

use api::error::Failure;
use api::text::some_of;
use api::types::{Deployment, ServiceRequest};

use crate::model::{ByService, New, ServiceName};
use crate::output::combine;
use crate::run::context::Run;
use crate::run::definitions::{Definitions, Names};
use crate::run::update::{Task, Update};

/// Restores what the old containers need to become healthy: the networks' settings, and the lists
/// of the services that have no new container. [`finish`] repeats what fails here.
pub(super) async fn begin(run: &Run<'_>, definitions: &Definitions<'_>, updates: &[&Update<'_>]) {
    definitions.is_rolling_back.set(true);
    let _ = restore_networks(run, definitions, updates).await;
    let all = Names::from_iter(definitions.saved.keys().cloned());
    let _ = definitions.finish_lists(&(&all - &services_with(updates, has_started))).await;
}

/// Returns to the saved definitions, except for the `kept` ones, which new containers need.
pub(super) async fn finish(
    run: &Run<'_>,
    definitions: &Definitions<'_>,
    updates: &[&Update<'_>],
    kept: ByService<ServiceRequest>,
) -> Result<(), Failure> {
    let networks = restore_networks(run, definitions, updates).await;
    let services = definitions.restore(kept).await;
    combine(networks.err().into_iter().chain(services.err()).collect())
}

/// Fails if a `kept` definition is not the saved one, so that the rollback counts as partial.
pub(super) async fn check_restored(
    definitions: &Definitions<'_>,
    kept: &ByService<ServiceRequest>,
) -> Result<(), Failure> {
    let mut services = definitions.unrestored().await;
    services.retain(|name| kept.contains_key(name));
    if services.is_empty() {
        return Ok(());
    }
    let services = some_of(&services);
    Err(Failure::new(format!("the containers of {services} need their changed definition")))
}

/// Names the definitions and the networks that a partial rollback leaves.
pub(super) async fn report_leftovers(run: &Run<'_>, definitions: &Definitions<'_>) {
    let services = definitions.unrestored().await;
    if !services.is_empty() {
        run.output.notice(&format!("the changed definition of {} stays", some_of(&services)));
    }
    let networks = Vec::from_iter(definitions.created_networks());
    if !networks.is_empty() {
        run.output.notice(&format!("the new network {} stays", some_of(&networks)));
    }
}

/// Names the services whose retained lists the run has replaced.
pub(super) async fn report_replaced_lists(run: &Run<'_>, definitions: &Definitions<'_>) {
    for record in removed_with_containers(run, definitions) {
        let name = &record.service;
        if definitions.live(name).await.is_some() {
            let nodes = some_of(&Vec::from_iter(record.containers.keys()));
            run.output.notice(&format!(
                "the rollback is partial: the containers of {name} that remain on {nodes} keep the \
                 lists of the new files, in place of any that they had retained"
            ));
        }
    }
}

/// The services that were removed before the run, and have left containers behind.
fn removed_with_containers<'a>(
    run: &'a Run<'_>,
    definitions: &'a Definitions<'_>,
) -> impl Iterator<Item = &'a Deployment> {
    let world = &run.prepared.world;
    world.deployments.values().filter(|record| {
        // The run removes the containers of a replaced node that has returned.
        let may_remain = |node: &String| world.is_down(node) || !record.replaced.contains(node);
        record.replicas == 0
            && record.containers.keys().any(may_remain)
            && !definitions.saved.contains_key(&record.service)
    })
}

async fn restore_networks(
    run: &Run<'_>,
    definitions: &Definitions<'_>,
    updates: &[&Update<'_>],
) -> Result<(), Failure> {
    let mut started = services_with(updates, has_started);
    // If the run has added such a service again, only the networks may restrict its containers.
    started.extend(
        removed_with_containers(run, definitions).map(|record| ServiceName::new(&record.service)),
    );
    let resumed = services_with(updates, |task| {
        task.step.old.is_some() && matches!(task.step.new, Some(New::Existing(_)))
    });
    definitions.restore_networks(&started, &resumed).await
}

/// Whether a step's new container may run. A start that has failed may still have taken effect.
fn has_started(task: &Task<'_>) -> bool {
    task.replica().is_some()
}

fn services_with(updates: &[&Update<'_>], is_match: impl Fn(&Task<'_>) -> bool) -> Names {
    let matching = updates.iter().filter(|update| update.tasks.iter().any(&is_match));
    matching.map(|update| ServiceName::new(&update.plan.key)).collect()
}
