//! Renders Swarm's JSON documents.

use std::collections::BTreeMap;

use keeper_types::discovery::swarm::{Node, Port, Service, Task};
use serde_json::{Value, json};
use types::spec::PublishMode;

/// An item of `GET /services`, with these labels.
pub(super) fn service(id: &str, service: &Service, labels: &BTreeMap<String, String>) -> Value {
    let mode = if service.is_global {
        json!({"Global": {}})
    } else {
        json!({"Replicated": {"Replicas": service.replicas}})
    };
    let ports: Value = service.ports.iter().map(port).collect();
    let endpoint = json!({"Mode": if service.is_dnsrr { "dnsrr" } else { "vip" }, "Ports": ports});
    let vips =
        service.vips.iter().map(|vip| json!({"NetworkID": vip.network_id, "Addr": vip.address}));
    let running = service.tasks.iter().filter(|task| task.is_running).count();
    json!({
        "ID": id,
        "Spec": {
            "Name": service.name,
            "Labels": labels,
            "TaskTemplate": template(service),
            "Mode": mode,
            "EndpointSpec": endpoint,
        },
        "Endpoint": {"Spec": endpoint, "Ports": ports, "VirtualIPs": vips.collect::<Value>()},
        "ServiceStatus": {"RunningTasks": running, "DesiredTasks": service.replicas},
    })
}

/// An item of `GET /tasks`. A task that is shut down has no addresses, so even a client that
/// ignores the state sends it no requests.
pub(super) fn task(service_id: &str, service: &Service, task: &Task, is_caddy: bool) -> Value {
    let ports =
        service.ports.iter().filter(|port| task.is_running && port.mode == PublishMode::Host);
    let attachments = task.attachments.iter().filter(|_| task.should_run()).map(|attachment| {
        json!({
            "Network": {"ID": attachment.network_id, "Spec": {"Name": attachment.network}},
            "Addresses": [attachment.address],
        })
    });
    json!({
        "ID": task.id,
        "ServiceID": service_id,
        "NodeID": task.node,
        "Slot": task.slot,
        "Labels": {},
        "Spec": template(service),
        "DesiredState": desired_state(task),
        "Status": {
            "State": state(task, is_caddy),
            "ContainerStatus": {"ContainerID": task.container},
            "PortStatus": {"Ports": ports.map(port).collect::<Value>()},
        },
        "NetworksAttachments": attachments.collect::<Value>(),
    })
}

/// Managers are equal, but programs choose one by looking for the leader. As in `node ls`, it is the
/// reachable one with the lowest ID.
pub(super) fn leader(nodes: &BTreeMap<String, Node>) -> Option<&str> {
    nodes.iter().find(|(_, node)| node.is_manager && !node.is_down).map(|(id, _)| id.as_str())
}

/// An item of `GET /nodes`.
pub(super) fn node(id: &str, node: &Node, leader: Option<&str>) -> Value {
    let availability = if node.is_drained { "drain" } else { "active" };
    let (state, reachability) =
        if node.is_down { ("down", "unreachable") } else { ("ready", "reachable") };
    let mut document = json!({
        "ID": id,
        "Spec": {"Labels": node.labels, "Role": role(node), "Availability": availability},
        "Description": {
            "Hostname": node.name,
            "Platform": {"OS": "linux"},
            "Resources": {},
            "Engine": {},
        },
        "Status": {"State": state, "Addr": node.address.ip()},
    });
    if node.is_manager {
        document["ManagerStatus"] = json!({
            "Leader": leader == Some(id),
            "Reachability": reachability,
            "Addr": node.address,
        });
    }
    document
}

pub(super) fn desired_state(task: &Task) -> &'static str {
    if task.should_run() { "running" } else { "shutdown" }
}

/// Caddy's controller configures only running tasks.
fn state(task: &Task, is_caddy: bool) -> &'static str {
    if task.should_run() && !task.is_running && !is_caddy {
        "starting"
    } else {
        desired_state(task)
    }
}

pub(super) fn role(node: &Node) -> &'static str {
    if node.is_manager { "manager" } else { "worker" }
}

fn template(service: &Service) -> Value {
    json!({"ContainerSpec": {"Image": "", "Labels": service.container_labels}})
}

fn port(port: &Port) -> Value {
    json!({
        "Protocol": port.protocol,
        "TargetPort": port.target,
        "PublishedPort": port.published,
        "PublishMode": port.mode,
    })
}
