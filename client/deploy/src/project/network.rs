//! Divides a service's networks and ports between overlayd and the container engine.

use std::collections::BTreeSet;

use api::types::{PortRequest, Published};
use compose::Stack;
use serde_json::{Value, json};

use super::values::{items, list};
use crate::model::{FIXED_ADDRESS, FIXED_NAME, Service};
use crate::view::{self, Attachment, Port, PortMode, Settings};

/// Sets the service's networks, ports and [`Service::exclusive`].
pub(super) fn complete(
    service: &mut Service,
    stack: &Stack,
    stated: &Settings<'_>,
    config: &Value,
) {
    service.networks = json!({});
    for (&key, attachment) in &stated.networks {
        if attachment.is_none() {
            service.body["networks"][key] = json!({});
        }
        service.networks[key] = match stack.networks.get(key) {
            Some(network) => {
                service.overlay_networks.insert(network.request.name.clone());
                json!({"name": network.request.name, "external": true})
            }
            None => config["networks"][key].clone(),
        };
    }
    if service.record.is_some() {
        strip_mesh_ports(&mut service.body, stated, &contested(stack, &service.key));
    }
    let ports = service.settings().ports;
    service.host_ports = ports
        .iter()
        .filter_map(|port| port.published.0.parse::<u16>().ok())
        .filter(|port| *port > 0)
        .collect();
    service.exclusive = exclusive(service);
}

/// The container ports of an entry, each as `PORT/PROTOCOL`.
pub(super) fn targets(port: &PortRequest) -> impl Iterator<Item = String> {
    let ports = (port.target..=u16::MAX).take(port.count.into());
    ports.map(|target| format!("{target}/{}", port.protocol))
}

/// Turns routing mesh ports into `expose` entries. The service's record publishes them, so an old
/// and a new container can run on one host.
fn strip_mesh_ports(body: &mut Value, stated: &Settings<'_>, contested: &BTreeSet<String>) {
    let mut exposed: BTreeSet<_> = stated.expose.iter().map(|port| port.0.clone()).collect();
    let mut kept = Vec::new();
    for entry in items(&body["ports"]) {
        let port: Port<'_> = view::read(entry);
        let protocol = port.protocol.unwrap_or("tcp").to_lowercase();
        let target = format!("{}/{protocol}", port.target.0);
        if port.mode == PortMode::Host || contested.contains(&target) {
            // Settings such as `sources` are in the record, so changing them replaces no container.
            let mut entry = entry.clone();
            if let Some(keys) = entry.as_object_mut() {
                keys.remove("x-overlayd");
            }
            kept.push(entry);
        } else {
            exposed.insert(target);
        }
    }
    body["ports"] = list(kept);
    body["expose"] = list(exposed.into_iter().map(Value::String).collect());
}

/// The targets of the ports that another service also publishes. The agent gives them host mode.
fn contested(stack: &Stack, key: &str) -> BTreeSet<String> {
    let mut lists =
        Vec::from_iter(stack.services.iter().map(|(key, service)| (key, &service.ports)));
    let mut ports = &stack.services[key].ports;
    // Closed ports are compared as if they were published, so that closing them keeps the version.
    if let Some(closed) = stack.startup.closed_ports.get(key) {
        ports = closed;
        lists.extend(&stack.startup.closed_ports);
    }
    lists.retain(|(other, _)| *other != key);
    let is_contested = |port: &&PortRequest| {
        lists.iter().flat_map(|(_, others)| *others).any(|other| collide(port, other))
    };
    ports.iter().filter(is_contested).flat_map(targets).collect()
}

fn collide(a: &PortRequest, b: &PortRequest) -> bool {
    let (Published::Fixed(at_a), Published::Fixed(at_b)) = (a.published, b.published) else {
        return false;
    };
    let meet = a.nodes.is_empty() || b.nodes.is_empty() || !a.nodes.is_disjoint(&b.nodes);
    meet && a.at(at_a).collides(&b.at(at_b))
}

fn exclusive(service: &Service) -> Option<&'static str> {
    let settings = service.settings();
    let has_address = |attachment: &Attachment<'_>| {
        attachment.ipv4_address.or(attachment.ipv6_address).or(attachment.mac_address).is_some()
    };
    if settings.mac_address.is_some() || settings.networks.values().flatten().any(has_address) {
        Some(FIXED_ADDRESS)
    } else if service.container_name.is_some() {
        Some(FIXED_NAME)
    } else {
        (service.is_on_host_network() || !service.host_ports.is_empty()).then_some("a host port")
    }
}
