//! Cluster-wide settings, which only managers may change.

use std::collections::BTreeSet;

use api::error::Failure;
use api::text::some_of;
use api::types::SettingsRequest;
use codes::ErrorCode;
use gossip::service::Protocol;
use gossip::{
    Body as _, ClusterState, HubSetting, Level, NodeId, PoolSetting, Settings, TrustedRanges,
    WorkerPermissions,
};
use requests::names::find_node;
use requests::plan::cluster_udp_ports;

use crate::cluster::joined::Joined;
use crate::cluster::{levels, pool};

/// Changes the settings.
///
/// # Errors
/// The request is invalid, this node is a worker, or the write fails.
pub(crate) async fn set(joined: &Joined, request: &SettingsRequest) -> Result<(), Failure> {
    let workers_may = request.workers_may.as_deref().map(workers_may).transpose()?;
    let trusted = request.trusted.as_deref().map(trusted).transpose()?;
    joined.require_manager("change the cluster's settings")?;
    let _creating = joined.locks.objects.lock().await;
    let before = joined.state().settings.clone();
    let mut after = Settings {
        workers_may: workers_may.unwrap_or(before.workers_may),
        encrypted: request.encrypted.unwrap_or(before.encrypted),
        ..before.clone()
    };
    if let Some(text) = &request.hub {
        (after.hub, after.second_hub) = hubs(&joined.state(), text)?;
    }
    if let Some(text) = &request.pool {
        after.pool = pool_setting(joined, text).await?;
    }
    let mut drafts = Vec::new();
    drafts.extend(trusted.and_then(|ranges| joined.state().trust.change_to(ranges)));
    if after != before {
        drafts.push(Settings { revision: before.revision + 1, ..after }.draft());
    }
    if !drafts.is_empty() {
        joined.write(drafts).await?;
    }
    Ok(())
}

/// Containers' outbound connections use the ports above these.
const HUB_PORTS: std::ops::Range<u16> = 1..32_768;

/// Parses `NODE[,NODE][:PORT]` or `none`, and returns the first hub and the second.
fn hubs(state: &ClusterState, text: &str) -> Result<(Option<HubSetting>, Option<NodeId>), Failure> {
    if text == "none" {
        return Ok((None, None));
    }
    let (names, port) = match text.split_once(':') {
        Some((names, port)) => (names, port.parse().ok().filter(|port| HUB_PORTS.contains(port))),
        None => (text, Some(HubSetting::PORT)),
    };
    let other_port = format!("end it with one free UDP port below 32768, as in hub={names}:7952");
    let port =
        port.ok_or_else(|| refusal(format!("{text:?} has no valid port")).hint(&other_port))?;
    let nodes = names.split(',').map(|name| hub_node(state, name));
    let (node, second) = match nodes.collect::<Result<Vec<_>, _>>()?[..] {
        [node] => (node, None),
        [node, second] if node != second => (node, Some(second)),
        _ => {
            return Err(refusal(format!("{names:?} is not a list of one or two different hubs"))
                .hint("name one or two managers, as in hub=h1,h2"));
        }
    };
    if second.is_some() {
        levels::require(state, Level::PATHS)
            .map_err(|failure| failure.within("cannot set a second hub"))?;
    }
    if is_udp_port_used(state, port) {
        return Err(refusal(format!("the cluster already uses UDP port {port}")).hint(other_port));
    }
    Ok((Some(HubSetting { node, port }), second))
}

fn hub_node(state: &ClusterState, name: &str) -> Result<NodeId, Failure> {
    if name.is_empty() {
        return Err(refusal("the name of a hub is empty".into())
            .hint("name one or two managers, as in hub=h1,h2"));
    }
    let node = find_node(state, name)?;
    if !state.is_manager(node) {
        return Err(refusal(format!("{name} is a worker, and the hub must be a manager"))
            .hint(format!("choose a manager, or run overlayd node promote {name}")));
    }
    Ok(node)
}

fn refusal(message: String) -> Failure {
    Failure::bad_request(ErrorCode::BadRequest, message)
}

/// Parses `CIDR[,PREFIX]`, and returns the new setting.
async fn pool_setting(joined: &Joined, text: &str) -> Result<Option<PoolSetting>, Failure> {
    let state = joined.state();
    let routes = state.managers().flat_map(|manager| &manager.host_networks.routes);
    let requested = pool::choose(Some(text), routes.copied().collect()).await?;
    let (net, prefix) = (requested.net(), requested.prefix());
    let current = state.pool();
    if (net, prefix) == (current.net, current.prefix) {
        return Ok(state.settings.pool);
    }
    levels::require(&state, Level::PATHS)
        .map_err(|failure| failure.within("cannot change the pool"))?;
    let members = joined.members();
    let managers = state.managers().map(|manager| manager.id);
    let away = state.node_names(managers.filter(|id| *id != joined.id && !members.is_alive(*id)));
    if !away.is_empty() {
        let message = format!(
            "cannot change the pool, because an unreachable manager could assign the same subnets: {}",
            some_of(&away)
        );
        return Err(Failure::bad_request(ErrorCode::BadPool, message)
            .hint("wait for those managers, or remove them with overlayd node rm"));
    }
    Ok(Some(PoolSetting { net, prefix, owner: joined.id, id: rand::random() }))
}

/// Whether any host uses a UDP port for gossip or tunnels, or publishes it.
fn is_udp_port_used(state: &ClusterState, port: u16) -> bool {
    let of_services = state.services.values().flat_map(|service| &service.body.spec.ports);
    let of_endpoints = state.endpoints.values().flat_map(|endpoint| &endpoint.body.ports);
    let udp =
        of_services.chain(of_endpoints).filter(|published| published.protocol == Protocol::Udp);
    cluster_udp_ports(state, &BTreeSet::new()).contains_key(&port)
        || udp.flat_map(|published| published.ports()).any(|published| published == port)
}

/// Parses the trusted ranges.
///
/// # Errors
/// The text is invalid.
pub(crate) fn trusted(text: &str) -> Result<TrustedRanges, Failure> {
    text.parse().map_err(|error| Failure::bad_request(ErrorCode::BadRequest, error))
}

/// Parses the workers' permissions.
///
/// # Errors
/// The text is invalid.
pub(crate) fn workers_may(text: &str) -> Result<WorkerPermissions, Failure> {
    text.parse().map_err(|error| Failure::bad_request(ErrorCode::BadRequest, error))
}
