//! Converts deployments between their API form and their records, and finds missing replicas.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::names::{check_project_name, check_service_name};
use api::types::Deployment;
use desired::Unreachable;
use gossip::service::Service;
use gossip::{ClusterState, Deployment as DeploymentRecord, NodeId, ServiceId};

use crate::containers;
use crate::names::find_node;

/// The record that stores `request`, or `None` if nothing changes.
///
/// # Errors
/// A name is invalid, or a node is unknown.
pub fn update(
    state: &ClusterState,
    request: &Deployment,
) -> Result<Option<DeploymentRecord>, Failure> {
    check_project_name(&request.project)?;
    check_service_name(&request.service)?;
    // A display name stands for one node, even if another node has requested the same name.
    let shown: BTreeMap<_, _> = state.nodes.keys().map(|id| (state.node_name(*id), *id)).collect();
    let id = |name: &String| shown.get(name).map_or_else(|| find_node(state, name), |id| Ok(*id));
    let nodes = request.nodes.iter().map(|(name, count)| id(name).map(|id| (id, *count)));
    let data = request.data.iter().map(|(name, base)| id(name).map(|id| (id, base.clone())));
    let known = state.deployment(&request.project, &request.service);
    let record = DeploymentRecord {
        project: request.project.clone(),
        service: request.service.clone(),
        revision: known.map_or(0, |known| known.revision),
        replicas: request.replicas,
        nodes: nodes.collect::<Result<_, _>>()?,
        data: data.collect::<Result<_, _>>()?,
        replaced: request.replaced.iter().map(id).collect::<Result<_, _>>()?,
        ..Default::default()
    };
    let revision = record.revision + 1;
    Ok((known != Some(&record)).then_some(DeploymentRecord { revision, ..record }))
}

/// The record to write when a service is removed, so that its replicas are no longer expected.
pub fn on_removal(state: &ClusterState, service: ServiceId) -> Option<DeploymentRecord> {
    let service = state.services.get(&service).filter(|it| it.conflict.is_none())?;
    let known = state.deployment_of(service).filter(|it| it.replicas > 0)?;
    Some(DeploymentRecord { revision: known.revision + 1, replicas: 0, ..known.clone() })
}

/// Whether `overlayd down` is removing the service's containers. It first sets the count of each
/// node to zero.
pub fn is_stopping(state: &ClusterState, service: &Service) -> bool {
    state.deployment_of(service).is_some_and(|it| it.nodes.values().max() == Some(&0))
}

/// A deployment in its API form, without removed nodes.
pub(crate) fn describe(state: &ClusterState, record: &DeploymentRecord) -> Deployment {
    let name = |id: &NodeId| state.nodes.contains_key(id).then(|| state.node_name(*id));
    Deployment {
        project: record.project.clone(),
        service: record.service.clone(),
        replicas: record.replicas,
        nodes: record.nodes.iter().filter_map(|(id, count)| Some((name(id)?, *count))).collect(),
        data: record.data.iter().filter_map(|(id, base)| Some((name(id)?, base.clone()))).collect(),
        replaced: record.replaced.iter().filter_map(name).collect(),
        ..Default::default()
    }
}

/// The replicas that a deployment lacks.
#[derive(Debug)]
pub struct Shortfall {
    /// How many are missing.
    pub missing: u32,
    /// The nodes that run fewer than were placed there.
    pub nodes: Vec<NodeId>,
}

/// Compares a deployment with the backends of its `service`. The containers of a deployment without
/// a service are unknown, so they count as running while their node is a reachable member.
pub fn shortfall(
    state: &ClusterState,
    unreachable: &Unreachable,
    deployment: &DeploymentRecord,
    service: Option<&Service>,
) -> Shortfall {
    let mut running =
        service.map_or_else(|| deployment.nodes.clone(), |it| running(state, unreachable, it));
    running.retain(|node, _| state.nodes.contains_key(node) && !unreachable.nodes.contains(node));
    let short =
        deployment.nodes.iter().filter(|&(id, placed)| running.get(id).unwrap_or(&0) < placed);
    Shortfall {
        missing: running.values().copied().fold(deployment.replicas, u32::saturating_sub),
        nodes: short.map(|(id, _)| *id).collect(),
    }
}

/// The number of a service's containers on each node, without replaced and exited ones.
fn running(
    state: &ClusterState,
    unreachable: &Unreachable,
    service: &Service,
) -> BTreeMap<NodeId, u32> {
    let endpoints = state.selected(&service.body.spec, service.body.networks.keys().copied());
    let live = (endpoints.into_iter())
        .filter(|it| !state.is_replaced_by_up(it) && !unreachable.ended.contains(&it.body.id));
    let mut counts = BTreeMap::new();
    for (node, _) in live.map(containers::key).collect::<BTreeSet<_>>() {
        *counts.entry(node).or_default() += 1;
    }
    counts
}
