//! Cluster-wide settings, which only managers may change.

use std::collections::BTreeSet;

use api::error::Failure;
use api::types::SettingsRequest;
use codes::ErrorCode;
use gossip::service::Protocol;
use gossip::{
    Body as _, ClusterState, HubSetting, Level, Settings, TrustedRanges, WorkerPermissions,
};
use requests::names::find_node;
use requests::plan::cluster_udp_ports;

use crate::cluster::joined::Joined;
use crate::cluster::levels;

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
    let after = Settings {
        revision: before.revision,
        workers_may: workers_may.unwrap_or(before.workers_may),
        encrypted: request.encrypted.unwrap_or(before.encrypted),
        hub: request.hub.as_deref().map_or(Ok(before.hub), |text| hub(&joined.state(), text))?,
    };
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

/// Parses `NODE`, `NODE:PORT` or `none`.
fn hub(state: &ClusterState, text: &str) -> Result<Option<HubSetting>, Failure> {
    if text == "none" {
        return Ok(None);
    }
    levels::require(state, Level::HISTORY).map_err(|failure| failure.within("cannot set a hub"))?;
    let refusal = |message: String| Failure::bad_request(ErrorCode::BadRequest, message);
    let (name, port) = match text.split_once(':') {
        Some((name, port)) => (name, port.parse().ok().filter(|port| HUB_PORTS.contains(port))),
        None => (text, Some(HubSetting::PORT)),
    };
    let other_port = format!("name a free UDP port below 32768, as in hub={name}:7952");
    let port =
        port.ok_or_else(|| refusal(format!("{text:?} has no valid port")).hint(&other_port))?;
    let node = find_node(state, name)?;
    if !state.is_manager(node) {
        return Err(refusal(format!("{name} is a worker, and the hub must be a manager"))
            .hint(format!("choose a manager, or run overlayd node promote {name}")));
    }
    if is_udp_port_used(state, port) {
        return Err(refusal(format!("the cluster already uses UDP port {port}")).hint(other_port));
    }
    Ok(Some(HubSetting { node, port }))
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
