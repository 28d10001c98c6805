//! Names the images and privileges that differ between two releases. The user sees no file during a
//! rollback, so its plan must show them.

use std::path::Path;

use compose::Deploy;
use serde_json::Value;

use super::format::Manifest;
use crate::project::values::list;
use crate::project::{clean, relative};
use crate::view::{self, Map, MountKind, Settings, Volume};

/// The keys that give a container power over its host, or take it away.
const PRIVILEGES: [&str; 20] = [
    "privileged",
    "user",
    "group_add",
    "cap_add",
    "cap_drop",
    "read_only",
    "security_opt",
    "sysctls",
    "devices",
    "gpus",
    "volumes_from",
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
pub(crate) fn describe_changes(project: &str, from: &Manifest, to: &Manifest) -> Vec<String> {
    let settings = |release: &Manifest| release.stack(project).map(|stack| stack.startup.deploy);
    let [old, new] = [from, to].map(|release| settings(release).unwrap_or_default());
    let mut lines = Vec::new();
    for key in to.services.keys() {
        let pairs = facts(from, key, old.get(key)).into_iter().zip(facts(to, key, new.get(key)));
        for ((name, old), (_, new)) in pairs.filter(|(old, new)| old != new) {
            lines.push(format!("{key}: {name}: {old} -> {new}"));
        }
    }
    lines
}

/// The name and value of each compared property of a service, in a fixed order.
fn facts(release: &Manifest, key: &str, deploy: Option<&Deploy>) -> Vec<(&'static str, String)> {
    let service = release.services.get(key);
    let settings = service.map_or(&Value::Null, |_| &release.config["services"][key]);
    let image = service.map(|saved| format!("{} ({:.12})", saved.image.name, saved.image.identity));
    let Settings { volumes: mounts, .. } = view::read(settings);
    let volumes: Map<'_, Volume<'_>> = view::read(&release.config["volumes"]);
    let host_paths = mounts.iter().filter_map(|mount| {
        let path = match mount.kind {
            MountKind::Bind => mount.source,
            _ => volumes.get(mount.source)?.device()?,
        };
        let access = if mount.read_only { ":ro" } else { "" };
        let target = clean(mount.target);
        // A relative path differs between checkouts.
        let path = if deploy?.relative_targets.iter().any(|stated| clean(stated) == target) {
            relative(Path::new(path), &release.directory)
        } else {
            path.to_owned()
        };
        Some(Value::from(path + access))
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
