//! The JSON keys of a CNI request.
//!
//! The reference plugins decode with Go's `encoding/json`, which ignores the case of field names,
//! and runtimes rely on that: containerd's go-cni sends `HostPort` for `hostPort`. Known keys are
//! therefore respelled before anything reads them. Keys that are data, such as label names, keep
//! their case.

use serde_json::{Map, Value};

/// A key as the specification spells it, and the keys of the object, or list of objects, that it
/// holds.
struct Key(&'static str, &'static [Key]);

/// Parses a network configuration, and gives its known keys their standard spelling.
pub(super) fn parse(stdin: &[u8]) -> serde_json::Result<Map<String, Value>> {
    let mut config = serde_json::from_slice(stdin)?;
    respell(&mut config, CONFIG);
    Ok(config)
}

/// Whether a top-level key is understood, or belongs to the runtime.
pub(super) fn is_known(key: &str) -> bool {
    CONFIG.iter().any(|known| known.0 == key) || key.to_ascii_lowercase().starts_with("cni.dev/")
}

/// Renames known keys to their standard spelling. If a key occurs in several spellings, the
/// standard one wins.
fn respell(object: &mut Map<String, Value>, keys: &[Key]) {
    for Key(standard, inner) in keys {
        let is_variant = |key: &&String| key != standard && key.eq_ignore_ascii_case(standard);
        for variant in object.keys().filter(is_variant).cloned().collect::<Vec<_>>() {
            let value = object.remove(&variant).unwrap_or_default();
            object.entry(*standard).or_insert(value);
        }
        let values = match object.get_mut(*standard) {
            Some(Value::Array(list)) => list.as_mut_slice(),
            Some(value) => std::slice::from_mut(value),
            None => continue,
        };
        for object in values.iter_mut().filter_map(Value::as_object_mut) {
            respell(object, inner);
        }
    }
}

const fn key(name: &'static str) -> Key {
    Key(name, &[])
}

pub(super) const VALID_ATTACHMENTS: &str = "cni.dev/valid-attachments";

const CONFIG: &[Key] = &[
    key("aliases"),
    Key("args", &[Key("cni", &[key("ips")])]),
    key("capabilities"),
    key("cniVersion"),
    key("cniVersions"),
    key("disableCheck"),
    key("disableGC"),
    Key("dns", DNS),
    key("labels"),
    key("name"),
    key("network"),
    Key("prevResult", RESULT),
    Key("runtimeConfig", RUNTIME_CONFIG),
    key("service"),
    key("socket"),
    key("type"),
    Key(VALID_ATTACHMENTS, &[key("containerID"), key("ifname")]),
];

const DNS: &[Key] = &[key("domain"), key("nameservers"), key("options"), key("search")];

const RESULT: &[Key] = &[
    key("cniVersion"),
    Key("dns", DNS),
    Key("interfaces", &[key("mac"), key("name"), key("sandbox")]),
    Key("ips", &[key("address"), key("interface")]),
    key("routes"),
];

const RUNTIME_CONFIG: &[Key] = &[
    key("aliases"),
    key("cgroupPath"),
    key("deviceID"),
    Key("dns", &[key("domain"), key("options"), key("searches"), key("servers")]),
    key("ips"),
    key("mac"),
    Key("portMappings", &[key("containerPort"), key("hostIP"), key("hostPort"), key("protocol")]),
];

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parsed(config: &Value) -> Value {
        parse(config.to_string().as_bytes()).expect("an object").into()
    }

    #[test]
    fn field_names_are_respelled_at_every_depth_and_data_keeps_its_case() {
        let sent = json!({
            "CNIVersion": "1.1.0", "Labels": {"Name": "A"}, "Other": 1,
            "ARGS": {"CNI": {"IPs": ["10.0.0.9"]}},
            "RuntimeConfig": {
                "PortMappings": [{"HostPort": 1, "ContainerPort": 2, "HostIp": "::"}],
                "Aliases": {"DNS": ["Web"]}, "dns": {"Searches": ["a"]},
            },
            "PrevResult": {"IPs": [{"Address": "10.0.0.9/24"}], "Interfaces": [{"Mac": "m"}]},
            "cni.dev/valid-attachments": [{"ContainerID": "c", "IfName": "eth0"}],
        });
        let standard = json!({
            "cniVersion": "1.1.0", "labels": {"Name": "A"}, "Other": 1,
            "args": {"cni": {"ips": ["10.0.0.9"]}},
            "runtimeConfig": {
                "portMappings": [{"hostPort": 1, "containerPort": 2, "hostIP": "::"}],
                "aliases": {"DNS": ["Web"]}, "dns": {"searches": ["a"]},
            },
            "prevResult": {"ips": [{"address": "10.0.0.9/24"}], "interfaces": [{"mac": "m"}]},
            "cni.dev/valid-attachments": [{"containerID": "c", "ifname": "eth0"}],
        });
        assert_eq!(parsed(&sent), standard);
    }

    #[test]
    fn standard_spelling_wins() {
        assert_eq!(parsed(&json!({"NAME": "a", "name": "b", "nAme": "c"})), json!({"name": "b"}));
    }
}
