//! Rewrites the values that Compose prints in a form which it, or another of its versions, rejects
//! or reads differently.

use serde_json::{Value, json};

use crate::view::{self, Device};

/// The sizes that Compose prints as strings. Some versions accept only a number for `-1`.
const SIZES: [&str; 5] =
    ["mem_limit", "mem_reservation", "mem_swappiness", "memswap_limit", "shm_size"];

/// Rewrites a service of Compose's JSON output so that every supported version reads it alike.
pub(crate) fn repair(service: &mut Value) {
    restore_zero_limits(service);
    for key in SIZES {
        if let Some(size) = service[key].as_str().and_then(|text| text.parse::<i64>().ok()) {
            service[key] = json!(size);
        }
    }
    for device in members(service, "blkio_config").filter_map(Value::as_array_mut).flatten() {
        if let Value::Object(fields) = device {
            *fields =
                fields.iter().map(|(key, value)| (key.to_lowercase(), value.clone())).collect();
        }
    }
    for device in items(service, "devices") {
        if let Some(text) = short_device(device) {
            *device = json!(text);
        }
    }
    for host in items(service, "extra_hosts") {
        if let Value::String(text) = host {
            *text = text.replacen('=', ":", 1);
        }
    }
    for key in ["annotations", "environment", "labels"] {
        if let Some(list) = service.get(key).and_then(list_with_extension_keys) {
            service[key] = list;
        }
    }
}

/// Restores the zeros of `ulimits`, which Compose omits.
pub(crate) fn restore_zero_limits(service: &mut Value) {
    for limit in members(service, "ulimits").filter_map(Value::as_object_mut) {
        for bound in ["soft", "hard"] {
            limit.entry(bound).or_insert(json!(0));
        }
    }
}

/// The short syntax of a device, unless a path has a colon. Older versions know no other.
fn short_device(device: &Value) -> Option<String> {
    let device: Device<'_> = view::read(device);
    let source = device.source?;
    let target = device.target.filter(|target| !target.is_empty()).unwrap_or(source);
    let permissions = device.permissions.filter(|permissions| !permissions.is_empty());
    if target == source && !source.starts_with('/') {
        // A CDI name, such as `nvidia.com/gpu=all`.
        return Some(source.to_owned());
    }
    let has_colon = source.contains(':') || target.contains(':');
    (!has_colon).then(|| format!("{source}:{target}:{}", permissions.unwrap_or("rwm")))
}

/// The list syntax of a mapping in which Compose would take a key for an extension.
fn list_with_extension_keys(mapping: &Value) -> Option<Value> {
    let pairs = mapping.as_object().filter(|map| map.keys().any(|key| key.starts_with("x-")))?;
    let items = pairs.iter().map(|(key, value)| match value.as_str() {
        Some(value) => format!("{key}={value}"),
        None => key.clone(),
    });
    Some(items.collect())
}

fn members<'a>(service: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    service.get_mut(key).and_then(Value::as_object_mut).into_iter().flat_map(|map| map.values_mut())
}

fn items<'a>(service: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    service.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_values_become_valid_input() {
        let mut service = json!({
            "ulimits": {"core": {}, "nofile": {"hard": 9}, "memlock": -1},
            "memswap_limit": "-1",
            "blkio_config": {"weight": 30, "device_read_bps": [{"Path": "/dev/a", "Rate": "12"}]},
            "devices": [
                {"source": "/dev/a", "target": "/dev/b", "permissions": "r"},
                {"source": "vendor.com/gpu=0:1", "target": "vendor.com/gpu=0:1", "permissions": "rwm"},
                {"source": "/dev/by-path/0:1", "target": "/dev/c"},
                "/dev/d",
            ],
            "extra_hosts": ["a=::1", "b:192.0.2.1"],
            "environment": {"x-a": "b=c", "UNSET": null},
            "labels": {"a": "b"},
        });
        repair(&mut service);
        let expected = json!({
            "ulimits": {"core": {"soft": 0, "hard": 0}, "nofile": {"soft": 0, "hard": 9}, "memlock": -1},
            "memswap_limit": -1,
            "blkio_config": {"weight": 30, "device_read_bps": [{"path": "/dev/a", "rate": "12"}]},
            "devices": [
                "/dev/a:/dev/b:r",
                "vendor.com/gpu=0:1",
                {"source": "/dev/by-path/0:1", "target": "/dev/c"},
                "/dev/d",
            ],
            "extra_hosts": ["a:::1", "b:192.0.2.1"],
            "environment": ["UNSET", "x-a=b=c"],
            "labels": {"a": "b"},
        });
        service["environment"].as_array_mut().expect("a list").sort_by_key(Value::to_string);
        assert_eq!(service, expected);
    }
}
