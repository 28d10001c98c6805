//! Services: applying, removing, draining and pinning them, their health checks, and their traffic
//! counters.
//!
//! A worker relays `apply` and `rm` to a manager, which plans the change, allocates VIPs and writes
//! the records. An endpoint's drain is written by its own node, and a node's drain by a manager.
//! Any node lists services from its own state.

mod drain;
pub(crate) mod external;
pub(crate) mod health;
mod pinning;
mod port_conflicts;
pub(crate) mod retained;
pub(crate) mod shutdown;
#[cfg(test)]
mod tests;
pub(crate) mod traffic;
mod write;

use std::time::Duration;

use api::error::Failure;
use api::names::check_project_name;
use api::routes;
use api::types::{
    ApplyAnswer, ApplyRequest, DataMoves, Deployment, Project, RemoveRequest, RunHistory,
};
use gossip::{Body as _, ClusterState, NetworkId, NodeId};
use requests::allowed;
use requests::names::find_one_service;
use requests::plan;

use crate::cluster::joined::Joined;
use crate::cluster::rpc::{Call, Caller};
use crate::networks::WITH_TUNNEL_TEST;
use crate::networks::overlap::UnderlayMap;

pub(crate) use drain::{
    DRAIN, drain_backend, drain_backend_for, drain_container_for, drain_endpoint, drain_node,
    show_ends,
};
pub(crate) use pinning::{move_to, run as pin_services};

/// Applies a project's networks and services, through a manager if this node is a worker.
///
/// # Errors
/// The plan has conflicts, all of which are listed, or no manager responds. Nothing is changed.
pub(crate) async fn apply(
    caller: Caller<'_>,
    mut request: ApplyRequest,
) -> Result<ApplyAnswer, Failure> {
    requests::aliases::drop_invalid(&mut request);
    check_project_name(&request.project)?;
    let Caller { joined, from, .. } = caller;
    if request.deployment.is_some() && (caller.relays() || from != joined.id) {
        let message = "only a manager's own API can record a deployment";
        return Err(Failure::bad_request(codes::ErrorCode::BadRequest, message)
            .hint("send the request to a manager"));
    }
    requests::levels::check_apply(&joined.state(), &request)?;
    if caller.relays() {
        let done = |state: &ClusterState, _: &_| {
            let left = || plan::of_apply(state, &request, plan::requester(state, from));
            request.dry_run
                || left().is_ok_and(|plan| plan.changes.is_empty() && plan.refreshed.is_empty())
        };
        let encrypts = !encrypted_by(&joined.state(), from, &request).is_empty();
        let call =
            Call::from(routes::apply).within(if encrypts { WITH_TUNNEL_TEST } else { APPLY });
        return caller.relay(call, (request.clone(),), done).await;
    }
    allowed::check_apply(&joined.state(), from, &request)?;
    let _creating = joined.locks.objects.lock().await;
    let state = joined.state();
    let mut plan =
        port_conflicts::plan_of_apply(joined, &request, plan::requester(&state, from)).await?;
    if let Some(deployment) = &request.deployment {
        plan.deployment = deployment_record(joined, deployment)?;
    }
    // A physical network is expected to overlap the underlay.
    let overlays = plan.create_networks.iter().filter(|network| !network.is_physical());
    let subnets: Vec<_> = overlays.flat_map(|network| network.subnets.clone()).collect();
    let underlay = UnderlayMap::for_local_node(joined, &state).await;
    if let Some(refusal) = Failure::several(underlay.refusals(&subnets)) {
        return Err(refusal);
    }
    write::carry_out(caller, plan, request.dry_run).await
}

/// Removes a project's services and networks, through a manager if this node is a worker.
///
/// # Errors
/// The plan has conflicts, all of which are listed, or no manager responds. Nothing is changed.
pub(crate) async fn remove(
    caller: Caller<'_>,
    request: RemoveRequest,
) -> Result<ApplyAnswer, Failure> {
    check_project_name(&request.project)?;
    let plan = |state: &ClusterState| {
        plan::of_removal(state, &request, plan::requester(state, caller.from))
    };
    if caller.relays() && !request.dry_run {
        let gone =
            |state: &ClusterState, _: &_| plan(state).is_ok_and(|plan| plan.changes.is_empty());
        return caller.relay(routes::remove, (request.clone(),), gone).await;
    }
    let _creating = caller.joined.locks.objects.lock().await;
    write::carry_out(caller, plan(&caller.joined.state())?, request.dry_run).await
}

/// Removes one service, through a manager if this node is a worker.
///
/// # Errors
/// The service is unknown or ambiguous, the caller is a worker that did not create it, or no
/// manager responds.
pub(crate) async fn remove_one(caller: Caller<'_>, name: &str) -> Result<(), Failure> {
    if caller.relays() {
        let id = find_one_service(&caller.joined.state(), name)?.id;
        let gone = |state: &ClusterState, _: &_| !state.services.contains_key(&id);
        return caller.relay(routes::remove_service, (id.to_string(),), gone).await.map(drop);
    }
    let _creating = caller.joined.locks.objects.lock().await;
    let state = caller.joined.state();
    let plan = plan::of_end(
        find_one_service(&state, name)?,
        &state,
        plan::requester(&state, caller.from),
    )?;
    write::carry_out(caller, plan, false).await.map(drop)
}

/// Records where `overlayd up` placed the containers of a service.
///
/// # Errors
/// This node is a worker, or the request is invalid or too large.
pub(crate) async fn set_deployment(joined: &Joined, request: &Deployment) -> Result<(), Failure> {
    let _writing = joined.locks.objects.lock().await;
    if let Some(record) = deployment_record(joined, request)? {
        joined.write(vec![record.draft()]).await?;
    }
    Ok(())
}

/// The record that stores `request`, or `None` if nothing changes.
fn deployment_record(
    joined: &Joined,
    request: &Deployment,
) -> Result<Option<gossip::Deployment>, Failure> {
    joined.require_manager("deploy stacks")?;
    requests::deployments::update(&joined.state(), request)
}

/// Records the dialect and the saved releases of a project.
pub(crate) async fn set_project(joined: &Joined, request: &Project) -> Result<(), Failure> {
    joined.require_manager("deploy stacks")?;
    let _writing = joined.locks.objects.lock().await;
    let state = joined.state();
    if let Some(record) = requests::projects::update(&state, request)? {
        joined.write(vec![record.draft()]).await?;
    }
    Ok(())
}

/// Records what moves of a project's data have left.
pub(crate) async fn set_moves(
    joined: &Joined,
    project: &str,
    request: &DataMoves,
) -> Result<(), Failure> {
    joined.require_manager("move data")?;
    let _writing = joined.locks.objects.lock().await;
    let state = joined.state();
    if let Some(record) = requests::data_moves::update(&state, project, request)? {
        joined.write(vec![record.draft()]).await?;
    }
    Ok(())
}

/// Replaces the runs of a project if `request` has their revision. Returns the stored runs.
pub(crate) async fn set_runs(
    joined: &Joined,
    project: &str,
    request: &RunHistory,
) -> Result<RunHistory, Failure> {
    joined.require_manager("deploy stacks")?;
    let _writing = joined.locks.objects.lock().await;
    let state = joined.state();
    if let Some(record) = requests::runs::update(&state, project, request)? {
        joined.write(vec![record.draft()]).await?;
    }
    Ok(requests::runs::describe(&joined.state(), project))
}

/// The existing networks that `request` would encrypt. An invalid request encrypts none.
pub(crate) fn encrypted_by(
    state: &ClusterState,
    from: NodeId,
    request: &ApplyRequest,
) -> Vec<NetworkId> {
    let wanted = request.networks.iter().filter(|network| network.encrypted == Some(true));
    let mut existing = wanted.filter_map(|network| state.network_named(&network.name));
    if request.dry_run || existing.all(|network| network.is_encrypted()) {
        return Vec::new();
    }
    let plan = plan::of_apply(state, request, plan::requester(state, from));
    plan.map(|plan| plan.encrypt_networks).unwrap_or_default()
}

/// The timeout for a relayed apply. It is long, because the manager queries many nodes for ports
/// and addresses, and a retry on a second manager while the first still works would create networks
/// twice.
const APPLY: Duration = Duration::from_secs(20);
