//! `overlayd node drain --move`.

use std::io::sink;

use api::client::Client;
use api::error::Failure;
use api::types::{Backend, BackendHealth, Deployment, DrainRequest, Node, Service, StandbyState};
use deploy::{Advice, Operation, UpOptions};

use super::releases::replay;
use crate::services::hosts::require_manager;
use crate::terminal::output::{Io, list};

/// Moves the stateless replicas of all projects off a node, and then drains it. In the other order,
/// a single replica would get no traffic until its replacement is ready.
pub(crate) async fn vacate(
    client: &Client,
    node: &Node,
    force: bool,
    options: &UpOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let Node { id, name, .. } = node;
    require_manager(client, "node drain --move").await?;
    let (movable, mut staying) = movable_projects(client, name).await?;
    // The backends of a drained node are cut off already.
    let is_checked = !force && !node.drained;
    if is_checked {
        check_plans(client, name, &movable, staying.clone(), options).await?;
    }
    for project in &movable {
        let moved = replay(client, project, Operation::Vacate(name.clone()), options, io).await;
        if moved.is_err() {
            io.explain(&format!(
                "{project} could not be moved, so this command does not drain {name}.\n"
            ))?;
        }
        staying.extend(moved?.staying.iter().map(|reason| format!("{project}: {reason}")));
    }
    if !options.dry_run {
        // The move of one project may have taken the room that the plan of another counted on.
        if is_checked && !staying.is_empty() {
            let dependent = dependent_services(client, name).await?;
            refuse_cut_off(name, &dependent, &staying, "it is not drained")?;
        }
        client.drain_node(id, &DrainRequest { undo: false }).await?;
        io.answer(&format!("{name} is drained.\n"))?;
    }
    if staying.is_empty() {
        return Ok(0);
    }
    let state = if options.dry_run { "would be" } else { "is" };
    let failure = Failure::new(format!("{name} {state} drained, but not all replicas can move"))
        .hint(format!("they get no new connections until `overlayd node drain {name} --undo`"));
    Err(staying.into_iter().fold(failure, Failure::because_of).into())
}

/// The projects on a node that have a saved release, and the reason why each other one stays.
pub(super) async fn movable_projects(
    client: &Client,
    name: &str,
) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let mut movable = Vec::new();
    let mut staying = Vec::new();
    for project in client.projects().await?.into_iter().map(|project| project.name) {
        let state = client.project(&project).await?;
        if !state.deployments.iter().any(|record| has_copies_on(record, name)) {
            continue;
        }
        if state.releases.is_empty() {
            let command = Advice::for_dialect(state.dialect).deploy_and_save;
            staying.push(format!("{project}: no saved release; deploy it with `{command}`"));
        } else {
            movable.push(project);
        }
    }
    Ok((movable, staying))
}

/// Fails if the moves of the `movable` projects would leave a service's last backend on `node`.
/// `reasons` explains why the other projects stay.
async fn check_plans(
    client: &Client,
    node: &str,
    movable: &[String],
    mut reasons: Vec<String>,
    options: &UpOptions,
) -> anyhow::Result<()> {
    let mut dependent = dependent_services(client, node).await?;
    let options = UpOptions { dry_run: true, ..options.clone() };
    let mut quiet = Io { out: &mut sink(), err: &mut sink() };
    for project in movable {
        if dependent.iter().any(|service| service.project.as_ref() == Some(project)) {
            let operation = Operation::Vacate(node.to_owned());
            let planned = replay(client, project, operation, &options, &mut quiet).await?;
            dependent.retain(|service| !planned.available.contains(&service.name));
            reasons.extend(planned.staying.iter().map(|reason| format!("{project}: {reason}")));
        }
    }
    Ok(refuse_cut_off(node, &dependent, &reasons, "nothing was changed")?)
}

fn refuse_cut_off(
    node: &str,
    services: &[Service],
    reasons: &[String],
    outcome: &str,
) -> Result<(), Failure> {
    if services.is_empty() {
        return Ok(());
    }
    let names = list(services.iter().map(|service| &service.name));
    let message =
        format!("draining {node} would cut off the last backend of {names}, so {outcome}");
    let failure = Failure::new(message).hint(format!(
        "start a replica on another node, or accept the outage with `overlayd node drain {node} \
         --move --force`"
    ));
    Err(reasons.iter().fold(failure, Failure::because_of))
}

/// The services that only `node` can serve.
async fn dependent_services(client: &Client, node: &str) -> anyhow::Result<Vec<Service>> {
    let mut dependent = Vec::new();
    for service in client.services().await?.into_iter().filter(|service| service.backends > 0) {
        if depends_on(&service, &client.backends(&service.id).await?, node) {
            dependent.push(service);
        }
    }
    Ok(dependent)
}

fn depends_on(service: &Service, backends: &[Backend], node: &str) -> bool {
    let (here, elsewhere): (Vec<_>, Vec<_>) =
        backends.iter().partition(|backend| backend.node == node);
    // A backend that fails its health check gets traffic again when it recovers.
    let may_serve = |backend: &&Backend| {
        backend.ready
            || matches!(backend.health(), BackendHealth::Starting | BackendHealth::Unhealthy)
    };
    let mut idle =
        service.failover.iter().flat_map(|failover| failover.standbys_in(StandbyState::Idle));
    here.iter().any(may_serve)
        && !elsewhere.iter().any(|backend| backend.ready)
        && !idle.any(|standby| standby.node != node)
        && service.external.is_empty()
}

/// Whether a service has replicas or standbys on `node`, or may have after an interrupted move.
fn has_copies_on(record: &Deployment, node: &str) -> bool {
    record.nodes.contains_key(node)
        || record.failover.as_ref().is_some_and(|failover| {
            failover.updating || failover.standbys.iter().any(|standby| standby.node == node)
        })
}
