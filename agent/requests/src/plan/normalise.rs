//! Rewrites values that are valid in a Compose file but not in a record. Each becomes the nearest
//! value that every agent accepts.

use std::net::IpAddr;

use api::types::{ApplyRequest, NetworkRequest, ServiceRequest, SwarmService};
use gossip::ClusterState;
use gossip::service::{EndpointMode, HealthGate, Probe, Protocol, PublishMode, ServiceSpec};

use super::notices::ServiceNotices;
use crate::host_binding;

/// The request as it is planned, with notices about changes that alter its behaviour.
pub(super) fn request(
    state: &ClusterState,
    asked: &ApplyRequest,
) -> (ApplyRequest, ServiceNotices) {
    let mut request = asked.clone();
    let mut notices = ServiceNotices::default();
    request.networks.iter_mut().for_each(network);
    let is_proxy_label = super::discovery::label_filter(state, &asked.networks);
    for service in &mut request.services {
        let name = format!("{}_{}", asked.project, service.name);
        let is_on_physical =
            |name: &String| asked.networks.iter().any(|n| n.name == *name && n.is_physical());
        // Ports with a source list stay, so that the list is refused.
        if !service.ports.is_empty()
            && !service.has_sources()
            && service.networks.keys().all(is_on_physical)
        {
            service.ports.clear();
            notices.add(&name, UNPUBLISHED);
        }
        if service.ports.iter().any(|port| port.protocol == Protocol::Sctp) {
            service.ports.retain(|port| port.protocol != Protocol::Sctp);
            notices.add(&name, "SCTP ports are not published; to reach them from outside, put the service on the host's network");
        }
        let binding = host_binding::of_service(state, asked, service);
        for port in &mut service.ports {
            port.host_ip = port.host_ip.or(binding);
            // The routing mesh needs a VIP. A `dnsrr` service has none, so its ports use host mode,
            // as in plain Docker.
            if service.mode == EndpointMode::Dnsrr {
                port.mode = PublishMode::Host;
            }
        }
        // An invalid proxy label stays and is refused, because a route may be unsafe without it.
        service.labels.retain(|key, _| ServiceSpec::is_label_key(key) || is_proxy_label(key));
        if service.swarm.is_none() {
            service.swarm = stored_swarm_service(state, &asked.project, service);
        }
        if let Some(key) = &service.prefer_same
            && state.node_labels.values().all(|record| !record.labels.contains_key(key))
        {
            notices.add(&name, format!("`prefer_same` has no effect until nodes have the label {key:?}: overlayd node update NODE --label-add KEY=VALUE"));
        }
        // overlayd cannot run a check without a program, so use the health that Docker reports.
        if let HealthGate::Check(check) = &service.health
            && let Probe::Exec { command } = &check.probe
            && command.first().is_none_or(String::is_empty)
        {
            service.health = HealthGate::Engine;
        }
        if clamp_times(service) {
            notices.add(
                &name,
                "a health-check or drain time is out of range, and the nearest limit applies (100 ms between checks, 24 h at most)",
            );
        }
    }
    (request, notices)
}

/// What the record says about a service's labels, if that still holds. A request without it
/// would otherwise take the service out of its proxy.
fn stored_swarm_service(
    state: &ClusterState,
    project: &str,
    request: &ServiceRequest,
) -> Option<SwarmService> {
    state.projects.get(project).filter(|project| project.is_swarm)?;
    let mut specs = state.services.values().map(|service| &service.body.spec);
    let stored =
        specs.find(|spec| spec.project.as_deref() == Some(project) && spec.name == request.name)?;
    stored.swarm.clone().filter(|_| stored.labels.keys().eq(request.labels.keys()))
}

/// The notice for a service with ports that is only on physical networks.
pub(super) const UNPUBLISHED: &str = "ports are not published without an overlay network; on physical networks, clients reach the endpoints directly";

/// Clears the host bits of subnets, and drops the addresses of a disabled IP family.
fn network(network: &mut NetworkRequest) {
    let ipv4 = network.ipv4;
    let ipv6 = network.ipv6;
    let is_enabled = |ip: IpAddr| (if ip.is_ipv4() { ipv4 } else { ipv6 }) != Some(false);
    network.subnets.retain(|subnet| is_enabled(subnet.addr()));
    network.subnets.iter_mut().for_each(|subnet| *subnet = subnet.trunc());
    network.gateways.retain(|ip| is_enabled(*ip));
    network.ip_ranges.retain(|range| is_enabled(range.addr()));
    network.aux_addresses.retain(|_, ip| is_enabled(*ip));
}

/// Clamps the drain and health check durations to their limits. Returns whether any changed.
fn clamp_times(service: &mut ServiceRequest) -> bool {
    let mut changed = false;
    let mut clamp = |ms: &mut u64, least_ms: u64| {
        let nearest = (*ms).clamp(least_ms, ServiceSpec::MAX_TIME_MS);
        changed |= std::mem::replace(ms, nearest) != nearest;
    };
    if let Some(ms) = &mut service.drain_grace_ms {
        clamp(ms, 0);
    }
    if let HealthGate::Check(check) = &mut service.health {
        clamp(&mut check.interval_ms, ServiceSpec::MIN_INTERVAL_MS);
        clamp(&mut check.start_interval_ms, ServiceSpec::MIN_INTERVAL_MS);
        clamp(&mut check.timeout_ms, 0);
        clamp(&mut check.start_period_ms, 0);
    }
    changed
}
