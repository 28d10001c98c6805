//! Names the images and privileges that differ between two releases. The user sees no file during a
//! rollback, so its plan must show them.

use std::path::Path;

use serde_json::Value;

use super::format::Manifest;
use crate::project::values::{items, list, scalar};

/// The keys that give a container power over its host, or take it away.
const PRIVILEGES: [&str; 18] = [
    "privileged",
    "user",
    "group_add",
    "cap_add",
    "cap_drop",
    "read_only",
    "security_opt",
    "sysctls",
    "devices",
    "device_cgroup_rules",
    "network_mode",
    "pid",
    "ipc",
    "uts",
    "cgroup",
    "userns_mode",
    "runtime",
    "use_api_socket",
];

/// One line of the plan for each difference in the services of `to`.
pub(crate) fn describe_changes(from: &Manifest, to: &Manifest) -> Vec<String> {
    let mut lines = Vec::new();
    for key in to.services.keys() {
        let pairs = facts(from, key).into_iter().zip(facts(to, key));
        for ((name, old), (_, new)) in pairs.filter(|(old, new)| old != new) {
            lines.push(format!("{key}: {name}: {old} -> {new}"));
        }
    }
    lines
}

/// The name and value of each compared property of a service, in a fixed order.
fn facts(release: &Manifest, key: &str) -> Vec<(&'static str, String)> {
    let service = release.services.get(key);
    let settings = service.map_or(&Value::Null, |_| &release.config["services"][key]);
    let image = service.map(|saved| format!("{} ({:.12})", saved.image.name, saved.image.identity));
    let binds = items(&settings["volumes"]).filter(|entry| entry["type"] == "bind");
    let host_paths = binds.map(|entry| {
        let source = scalar(&entry["source"]);
        let source = match Path::new(&source).strip_prefix(&release.directory) {
            Ok(inner) if release.directory.parent().is_some() => format!("./{}", inner.display()),
            _ => source,
        };
        Value::from(source + if entry["read_only"] == true { ":ro" } else { "" })
    });
    let own = [("image", text(&image.into())), ("host paths", text(&list(host_paths.collect())))];
    own.into_iter().chain(PRIVILEGES.map(|name| (name, text(&settings[name])))).collect()
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => "none".into(),
        Value::String(text) => text.clone(),
        Value::Array(items) => Vec::from_iter(items.iter().map(text)).join(", "),
        other => other.to_string(),
    }
}
