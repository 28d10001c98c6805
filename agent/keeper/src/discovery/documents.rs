//! Renders the JSON documents of the Docker Engine API. Objects and lists that clients dereference
//! are present even if they are empty.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use ipnet::IpNet;
use keeper_types::discovery::Container;
use serde_json::{Value, json};

use super::catalog::{Catalog, Entry, Event, NetworkHeader, Subject};
use crate::message::BUILD;

/// The advertised API version. It is the oldest that the client of Docker 29.0 accepts.
pub(super) const API_VERSION: &str = "1.44";
/// The driver of every network.
pub(super) const DRIVER: &str = "overlayd";
/// The scope of a container's events, and of the network of a network's socket.
pub(super) const SCOPE: &str = "local";

/// Encodes a document on one line.
pub(super) fn encode(document: &Value) -> Bytes {
    format!("{document}\n").into()
}

/// The response to `GET /version`.
pub(super) fn version() -> Value {
    json!({
        "Platform": {"Name": "overlayd discovery"},
        "Version": BUILD,
        "ApiVersion": API_VERSION,
        "MinAPIVersion": "1.12",
        "Os": "linux",
    })
}

/// The response to `GET /info`.
pub(super) fn info(catalog: &Catalog) -> Value {
    let all = catalog.newest_first.iter().filter(|entry| !entry.container.is_stand_in).count();
    let running = catalog.newest_first.iter().filter(|entry| entry.container.running).count();
    let is_active = catalog.has_swarm();
    let swarm_state = if is_active { "active" } else { "inactive" };
    json!({
        "ID": catalog.header.settings.id,
        "Name": catalog.header.name,
        "ServerVersion": BUILD,
        "OSType": "linux",
        "Containers": all,
        "ContainersRunning": running,
        "ContainersPaused": 0,
        "ContainersStopped": all - running,
        "Images": 0,
        "Swarm": {"NodeID": "", "LocalNodeState": swarm_state, "ControlAvailable": is_active},
    })
}

/// An item of `GET /containers/json`, preceded by a comma.
pub(super) fn list_item(entry: &Entry) -> &Bytes {
    entry.list_item.get_or_init(|| {
        let container = &entry.container;
        let ports = container.ports.iter();
        let ports = ports.map(|(port, protocol)| json!({"PrivatePort": port, "Type": protocol}));
        let status = match (container.running, container.healthy) {
            (false, _) => "Exited (0)".to_owned(),
            (true, None) => "Up".to_owned(),
            (true, Some(_)) => format!("Up ({})", health(container)),
        };
        let item = json!({
            "Id": entry.id,
            "Names": [format!("/{}", container.name)],
            "Image": container.image,
            "ImageID": "",
            "Command": "",
            "Created": started(container).as_secs(),
            "Ports": ports.collect::<Value>(),
            "Labels": container.labels,
            "State": state(container),
            "Status": status,
            "HostConfig": {"NetworkMode": entry.network.name},
            "NetworkSettings": {"Networks": endpoints(entry)},
            "Mounts": [],
        });
        format!(",{item}").into()
    })
}

/// The response to `GET /containers/ID/json`.
pub(super) fn container_details(entry: &Entry) -> &Bytes {
    entry.details.get_or_init(|| {
        let container = &entry.container;
        let started = humantime::format_rfc3339_millis(UNIX_EPOCH + started(container)).to_string();
        let ports = |value: Value| -> Value {
            let ports = container.ports.iter();
            ports.map(|(port, protocol)| (format!("{port}/{protocol}"), value.clone())).collect()
        };
        let env = container.env.iter().map(|(name, value)| format!("{name}={value}"));
        let mut state = json!({
            "Status": state(container),
            "Running": container.running,
            "Paused": false,
            "Restarting": false,
            "OOMKilled": false,
            "Dead": false,
            "Pid": 0,
            "ExitCode": 0,
            "Error": "",
            "StartedAt": started,
            "FinishedAt": NO_TIME,
        });
        if container.healthy.is_some() {
            state["Health"] = json!({"Status": health(container), "FailingStreak": 0, "Log": []});
        }
        let config = json!({
            "Hostname": entry.id.get(..12),
            "Image": container.image,
            "Env": env.collect::<Value>(),
            "Labels": container.labels,
            "ExposedPorts": ports(json!({})),
        });
        encode(&json!({
            "Id": entry.id,
            "Name": format!("/{}", container.name),
            "Created": started,
            "Image": container.image,
            "Platform": "linux",
            "State": state,
            "Config": config,
            "HostConfig": {"NetworkMode": entry.network.name},
            "NetworkSettings": {"Ports": ports(Value::Null), "Networks": endpoints(entry)},
            "Mounts": [],
        }))
    })
}

/// An item of `GET /networks`.
pub(super) fn network(header: &NetworkHeader, scope: &str) -> Value {
    let subnets = &header.settings.subnets;
    let config: Value = subnets.iter().map(|subnet| json!({"Subnet": subnet})).collect();
    json!({
        "Name": header.name,
        "Id": header.settings.id,
        "Created": NO_TIME,
        "Scope": scope,
        "Driver": DRIVER,
        "EnableIPv6": subnets.iter().any(|subnet| subnet.addr().is_ipv6()),
        "IPAM": {"Driver": DRIVER, "Options": {}, "Config": config},
        "Internal": header.settings.internal,
        "Attachable": false,
        "Ingress": false,
        "Containers": {},
        "Options": {},
        "Labels": {},
    })
}

/// The response to `GET /networks/ID`.
pub(super) fn network_details(catalog: &Catalog) -> &Bytes {
    catalog.details.get_or_init(|| {
        let mut network = network(&catalog.header, SCOPE);
        for entry in catalog.newest_first.iter().filter(|entry| entry.container.running) {
            network["Containers"][&entry.id] = json!({
                "Name": entry.container.name,
                "MacAddress": text(entry.container.mac),
                "IPv4Address": text(address(entry, IpAddr::is_ipv4)),
                "IPv6Address": text(address(entry, IpAddr::is_ipv6)),
            });
        }
        encode(&network)
    })
}

/// An item of `GET /events`.
pub(super) fn event(event: &Event) -> Value {
    let mut document = match &event.subject {
        Subject::Container(entry, _) => container_event(entry, event.action),
        Subject::Service { id, name } => json!({
            "Type": "service",
            "Actor": {"ID": id, "Attributes": {"name": name}},
            "scope": "swarm",
        }),
    };
    document["Action"] = event.action.into();
    document["time"] = event.time.as_secs().into();
    document["timeNano"] = i64::try_from(event.time.as_nanos()).unwrap_or(i64::MAX).into();
    document
}

/// Older clients read `status`, `id` and `from`.
fn container_event(entry: &Entry, action: &str) -> Value {
    let container = &entry.container;
    let mut attributes = container.labels.clone();
    attributes.insert("name".into(), container.name.clone());
    attributes.insert("image".into(), container.image.clone());
    if action == "die" {
        attributes.insert("exitCode".into(), "0".into());
    }
    json!({
        "status": action,
        "id": entry.id,
        "from": container.image,
        "Type": "container",
        "Actor": {"ID": entry.id, "Attributes": attributes},
        "scope": SCOPE,
    })
}

/// Docker's name for a container's state.
pub(super) fn state(container: &Container) -> &'static str {
    if container.running { "running" } else { "exited" }
}

/// Docker's name for a container's health.
pub(super) fn health(container: &Container) -> &'static str {
    match container.healthy {
        Some(true) => "healthy",
        Some(false) => "unhealthy",
        None => "none",
    }
}

/// A container's `NetworkSettings.Networks`.
fn endpoints(entry: &Entry) -> BTreeMap<&str, Value> {
    let attachments = &entry.container.attachments;
    if !attachments.is_empty() {
        let endpoints = attachments.iter().filter(|_| entry.container.running).map(|attachment| {
            let endpoint = json!({
                "NetworkID": attachment.network_id,
                "IPAddress": attachment.address.addr(),
                "IPPrefixLen": attachment.address.prefix_len(),
            });
            (attachment.network.as_str(), endpoint)
        });
        return endpoints.collect();
    }
    let v4 = address(entry, IpAddr::is_ipv4);
    let v6 = address(entry, IpAddr::is_ipv6);
    let endpoint = json!({
        "NetworkID": entry.network.settings.id,
        "EndpointID": "",
        "Aliases": entry.container.aliases,
        "MacAddress": text(entry.container.mac),
        "Gateway": "",
        "IPAddress": text(v4.map(|net| net.addr())),
        "IPPrefixLen": v4.map_or(0, |net| net.prefix_len()),
        "IPv6Gateway": "",
        "GlobalIPv6Address": text(v6.map(|net| net.addr())),
        "GlobalIPv6PrefixLen": v6.map_or(0, |net| net.prefix_len()),
    });
    [(entry.network.name.as_str(), endpoint)].into()
}

/// A container's address of one family. As in Docker, an exited container has none, so even a proxy
/// that ignores the state sends it no requests.
fn address(entry: &Entry, is_family: fn(&IpAddr) -> bool) -> Option<IpNet> {
    let address = entry.container.addresses.iter().copied().find(is_family);
    let address = address.filter(|_| entry.container.running)?;
    match entry.network.settings.subnets.iter().find(|subnet| subnet.contains(&address)) {
        Some(subnet) => IpNet::new(address, subnet.prefix_len()).ok(),
        None => Some(address.into()),
    }
}

/// The start time since the Unix epoch. Another host reports it, so it is limited to the years that
/// RFC 3339 can express.
fn started(container: &Container) -> Duration {
    Duration::from_millis(container.started_ms.min(END_OF_9999_MS))
}

fn text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Go's zero time, which Docker sends for a time that it does not have.
const NO_TIME: &str = "0001-01-01T00:00:00Z";
const END_OF_9999_MS: u64 = 253_402_300_799_999;
