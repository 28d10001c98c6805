//! Turns the snapshot of a container into the requests to Docker's API that create it again.
//!
//! The bodies start from the raw JSON, so that they keep the settings that no view has.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Map, Value, json};

use crate::views::{MountKind, Snapshot, Status};

/// The label with the MAC address that was requested on a network. After a start, Docker does not
/// show whether an address was requested or generated.
pub fn mac_address_label(network: &str) -> String {
    format!("io.overlayd.mac-address.{network}")
}

/// A copy of a container, without a restart policy.
#[derive(Debug)]
pub struct Recreation<'a> {
    /// The original.
    pub snapshot: &'a Snapshot,
    /// The copy's name.
    pub name: &'a str,
    /// A reference to the original's image.
    pub image: &'a str,
    /// All of the copy's labels.
    pub labels: &'a BTreeMap<String, String>,
    /// The new IDs of other containers that were created again.
    pub copies: &'a BTreeMap<&'a str, &'a str>,
    /// Whether the copy gets the original's anonymous volumes, rather than new ones.
    pub keeps_anonymous_volumes: bool,
}

impl Recreation<'_> {
    /// Returns the paths and bodies of the POST requests that create the copy.
    pub fn requests(&self) -> Vec<(String, Value)> {
        let Self { snapshot, name, .. } = *self;
        let mut body = config(snapshot);
        body.insert("Labels".into(), json!(self.labels));
        body.insert("Image".into(), json!(self.image));
        let mut settings = host_config(snapshot, self.copies);
        if self.keeps_anonymous_volumes {
            settings.insert("Mounts".into(), mounts(snapshot).into());
        }
        // Before version 1.44, the API takes only one network at the creation.
        let mut connections = Vec::new();
        let primary = primary_network(snapshot);
        for network in snapshot.network_settings.networks.keys() {
            let wanted = endpoint_config(snapshot, network);
            if Some(network) == primary {
                settings.insert("NetworkMode".into(), json!(network));
                body.insert(
                    "NetworkingConfig".into(),
                    json!({"EndpointsConfig": {network: wanted}}),
                );
            } else {
                let path = format!("/networks/{}/connect", escape(network));
                connections.push((path, json!({"Container": name, "EndpointConfig": wanted})));
            }
        }
        body.insert("HostConfig".into(), settings.into());
        let creation = (format!("/containers/create?name={}", escape(name)), body.into());
        [creation].into_iter().chain(connections).collect()
    }
}

/// The network that `NetworkMode` names. Compose may name it by an ID, which a prune changes and
/// which the endpoints have only after a start. Any network can then take its place.
fn primary_network(snapshot: &Snapshot) -> Option<&String> {
    let mode = snapshot.host_config.network_mode.as_str();
    let networks = &snapshot.network_settings.networks;
    let named = networks.iter().find(|(name, endpoint)| {
        let id = endpoint.as_ref().and_then(|endpoint| endpoint.network_id.as_deref());
        *name == mode || id == Some(mode) || (name.as_str(), mode) == ("bridge", "default")
    });
    named.or(networks.first_key_value()).map(|(name, _)| name)
}

/// Returns the container's `Config` without what Docker has derived and would refuse as input.
fn config(snapshot: &Snapshot) -> Map<String, Value> {
    let mut config = object(&snapshot.raw()["Config"]);
    // `null` would select the image's entry point, although the container had none.
    if snapshot.config.entrypoint.is_none() {
        config.insert("Entrypoint".into(), json!([]));
    }
    let is_sidecar = snapshot.host_config.network_owner().is_some();
    let has_default_hostname = snapshot.id.get(..12) == Some(&snapshot.config.hostname);
    if is_sidecar || has_default_hostname || snapshot.host_config.uts_mode == "host" {
        config.remove("Hostname");
    }
    if is_sidecar {
        config.remove("ExposedPorts");
    }
    config
}

fn host_config(snapshot: &Snapshot, copies: &BTreeMap<&str, &str>) -> Map<String, Value> {
    let remap = |reference: &String| {
        copies.iter().fold(reference.clone(), |reference, (old, new)| reference.replace(old, new))
    };
    let before = &snapshot.host_config;
    let mut settings = object(&snapshot.raw()["HostConfig"]);
    settings.insert("NetworkMode".into(), remap(&before.network_mode).into());
    settings.insert("IpcMode".into(), remap(&before.ipc_mode).into());
    settings.insert("PidMode".into(), remap(&before.pid_mode).into());
    settings.insert("VolumesFrom".into(), before.volumes_from.iter().map(remap).collect());
    settings.insert("RestartPolicy".into(), json!({"Name": "no"}));
    settings
}

/// Returns the container's mounts, in which each anonymous volume has its name.
fn mounts(snapshot: &Snapshot) -> Vec<Value> {
    let mut mounts: Vec<_> = items(&snapshot.raw()["HostConfig"]["Mounts"]).map(object).collect();
    for volume in snapshot.mounts_of_kind(MountKind::Volume) {
        let name = &volume.name;
        let target = &volume.destination;
        let is_target = |path: Option<&str>| path.map(Path::new) == Some(Path::new(target));
        if snapshot.host_config.bind_targets().any(|path| is_target(Some(path))) {
            continue;
        }
        match mounts.iter_mut().find(|mount| is_target(mount.get("Target").and_then(Value::as_str))) {
            Some(mount) => _ = mount.insert("Source".into(), json!(name)),
            None => mounts.push(object(&json!({
                "Type": "volume", "Source": name, "Target": target, "ReadOnly": !volume.is_writable(),
            }))),
        }
    }
    mounts.into_iter().map(Value::Object).collect()
}

/// Returns what was requested for an endpoint, without what Docker has assigned to it.
fn endpoint_config(snapshot: &Snapshot, network: &str) -> Map<String, Value> {
    let mut config = object(&snapshot.raw()["NetworkSettings"]["Networks"][network]);
    config.retain(|key, _| match key.as_str() {
        "IPAMConfig" | "Links" | "DriverOpts" | "GwPriority" => true,
        // After a start, it may be a generated one.
        "MacAddress" => matches!(snapshot.state.status, Status::Created),
        _ => false,
    });
    if let Some(address) = snapshot.label(&mac_address_label(network)) {
        config.insert("MacAddress".into(), address.into());
    }
    let endpoint = &snapshot.network_settings.networks[network];
    let aliases = endpoint.iter().flat_map(|endpoint| &endpoint.aliases);
    let aliases = aliases.filter(|alias| Some(alias.as_str()) != snapshot.id.get(..12));
    config.insert("Aliases".into(), aliases.cloned().collect());
    config
}

fn items(json: &Value) -> impl Iterator<Item = &Value> {
    json.as_array().into_iter().flatten()
}

fn object(json: &Value) -> Map<String, Value> {
    json.as_object().cloned().unwrap_or_default()
}

/// Percent-encodes a part of a URL.
fn escape(part: &str) -> String {
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    part.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(mut snapshot: Value) -> Vec<(String, Value)> {
        snapshot["Id"] = json!("ab".repeat(32));
        let recreation = Recreation {
            snapshot: &Snapshot::new(snapshot),
            name: "copy",
            image: "sha256:1",
            labels: &BTreeMap::new(),
            copies: &[("owner1", "owner2")].into(),
            keeps_anonymous_volumes: true,
        };
        recreation.requests()
    }

    #[test]
    fn copy_has_the_volumes_of_its_original() {
        let volume =
            |name, at| json!({"Type": "volume", "Name": name, "Destination": at, "RW": true});
        let requests = requests(json!({
            "HostConfig": {"Binds": ["a:/named:rw"], "Mounts": [{"Type": "volume", "Target": "/own/"}]},
            "Mounts": [volume("a", "/named"), volume("b", "/own"), volume("c", "/image")],
        }));
        let mounts = items(&requests[0].1["HostConfig"]["Mounts"]);
        assert!(mounts.map(|mount| &mount["Source"]).eq(["b", "c"]));
    }

    #[test]
    fn copy_joins_one_network_at_its_creation_and_keeps_only_a_fixed_address() {
        let fixed = json!({"IPv4Address": "10.0.0.9"});
        let requests = requests(json!({
            "HostConfig": {"NetworkMode": "id-of-b"},
            "NetworkSettings": {"Networks": {
                "a b": {"IPAddress": "10.1.0.2", "Aliases": ["web", "abababababab"]},
                "b": {"NetworkID": "id-of-b", "IPAMConfig": fixed},
            }},
        }));
        let [(_, creation), (path, connection)] = &requests[..] else { panic!("{requests:?}") };
        let endpoints = &creation["NetworkingConfig"]["EndpointsConfig"];
        assert_eq!(*endpoints, json!({"b": {"IPAMConfig": fixed, "Aliases": []}}));
        assert_eq!(path, "/networks/a%20b/connect");
        assert_eq!(connection["EndpointConfig"], json!({"Aliases": ["web"]}));
    }

    #[test]
    fn copy_keeps_a_fixed_mac_address_and_drops_a_generated_one() {
        let requests = requests(json!({
            "Config": {"Labels": {"io.overlayd.mac-address.a": "02:00:00:00:00:01"}},
            "NetworkSettings": {"Networks": {
                "a": {"MacAddress": ""},
                "b": {"MacAddress": "02:42:0a:00:00:02"},
            }},
        }));
        let fixed = &requests[0].1["NetworkingConfig"]["EndpointsConfig"]["a"];
        assert_eq!(fixed["MacAddress"], "02:00:00:00:00:01");
        assert_eq!(requests[1].1["EndpointConfig"], json!({"Aliases": []}));
    }

    #[test]
    fn copy_of_a_sidecar_joins_the_copy_of_its_owner() {
        let requests = requests(json!({
            "Config": {"Hostname": "owner", "ExposedPorts": {"80/tcp": {}}},
            "HostConfig": {"NetworkMode": "container:owner1", "VolumesFrom": ["owner1:ro"]},
        }));
        let body = &requests[0].1;
        assert_eq!(body["HostConfig"]["NetworkMode"], "container:owner2");
        assert_eq!(body["HostConfig"]["VolumesFrom"], json!(["owner2:ro"]));
        assert!(body["Hostname"].is_null() && body["ExposedPorts"].is_null());
    }

    #[test]
    fn copy_of_an_unstarted_container_refers_to_no_network_id() {
        let requests = requests(json!({
            "HostConfig": {"NetworkMode": "id-of-a"},
            "NetworkSettings": {"Networks": {"a": {"NetworkID": ""}}},
        }));
        assert_eq!(requests.len(), 1);
        assert_eq!(requests[0].1["HostConfig"]["NetworkMode"], "a");
    }
}
